"""Hung bricks hold only their share of the connections to their node."""

from contextlib import suppress
from unittest.mock import Mock

import pytest

from dwd.model.errors import BrickFault
from dwd.storage.bricks.io import remote_brick
from dwd.storage.bricks.io.remote_brick import BrickConnectionPool
from dwd.system.runtime import cores


@pytest.fixture
def pool(monkeypatch):
    credentials = Mock()
    monkeypatch.setattr(remote_brick, "_BORROW_TIMEOUT_S", 0)
    monkeypatch.setattr(remote_brick, "monotonic", lambda: 0)
    monkeypatch.setattr(BrickConnectionPool, "_handshake", lambda *_: Mock())
    monkeypatch.setattr(cores, "usable_cores", lambda: 2)
    return BrickConnectionPool(credentials, 1, lambda: "unused")


def borrow_all(pool, brick):
    connections = []
    with suppress(BrickFault):
        while len(connections) < 100:
            connections.append(pool.borrow(brick))
    return connections


def test_hung_bricks_leave_connections_for_the_others(pool):
    held = {brick: borrow_all(pool, brick) for brick in range(12)}
    assert [len(connections) for connections in held.values()] == [8] * 12
    for connection in held[3]:
        pool.give_back(3, connection)
    assert not borrow_all(pool, 1)
    assert set(borrow_all(pool, 3)) == set(held[3]), "a refusal costs no slot"


def test_more_cores_allow_more_connections(pool, monkeypatch):
    monkeypatch.setattr(cores, "usable_cores", lambda: 8)
    assert len(borrow_all(pool, 1)) == 16


def test_the_connections_of_a_burst_are_closed_while_one_stays_in_use(pool, monkeypatch):
    connections = borrow_all(pool, 1)
    for connection in connections:
        pool.give_back(1, connection)
    for now in range(0, 300, 10):
        monkeypatch.setattr(remote_brick, "monotonic", Mock(return_value=now))
        pool.give_back(1, pool.borrow(1))
    assert [connection.close.called for connection in connections] == [True] * 7 + [False]
