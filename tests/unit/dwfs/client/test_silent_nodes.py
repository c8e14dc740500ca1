"""A client-only mount leaves a silent node only for one that serves."""

import socket
from unittest.mock import Mock

import pytest
import trio

from dwd.model.cluster import parse_address
from dwd.model.errors import Unauthenticated, Unreachable
from dwd.model.silence import Verdict
from dwd.system.net import tls_relay
from dwd.wire.remote_mount import CHUNK, GIVE_UP_S, SILENCE_S_MAX
from dwfs.client import remote
from dwfs.config import RemoteOptions

SILENT, OTHER = parse_address("127.0.0.1:1"), parse_address("127.0.0.1:2")


@pytest.fixture
def ends():
    mount, node = socket.socketpair()
    with mount, node:
        yield mount, node


async def verdict_after_search(monkeypatch, secured, attach):
    """Connect to SILENT, let it fall silent, and run the relay's search with `attach` in place of the nodes."""
    monkeypatch.setattr(tls_relay, "monotonic", trio.current_time)
    monkeypatch.setattr(remote, "start_relay", lambda end, name, search: tls_relay._Relay(end, Mock(), name, search))
    dialer = remote.RemoteDialer(RemoteOptions((SILENT, OTHER), "token"))
    dialer._attach = attach
    relay = dialer._use(SILENT, secured)
    await trio.sleep(SILENCE_S_MAX)
    assert relay._detector.verdict(trio.current_time()) is Verdict.SEARCH
    await relay._search_while_silent(relay._search)
    return relay._detector.verdict(trio.current_time())


@pytest.mark.parametrize(
    ("serving", "since", "left_at"),
    [(OTHER, 0, SILENCE_S_MAX), (OTHER, 6, 6), (SILENT, 0, SILENCE_S_MAX + 0.5), (None, 0, GIVE_UP_S)],
    ids=["another node", "after an election", "a dead connection", "no node"],
)
async def test_a_silent_connection_lasts_until_a_node_serves(
    monkeypatch, autojump_clock, ends, serving, since, left_at
):
    probe = Mock()

    async def attach(server):
        if server != serving:
            await trio.sleep_forever()
        if trio.current_time() < since:
            raise Unreachable("no leader")
        return probe, Mock()

    assert await verdict_after_search(monkeypatch, ends[0], attach) is Verdict.LEAVE
    assert trio.current_time() == left_at
    assert probe.close.call_count == (serving is not None)


async def test_a_slow_node_is_kept_if_it_resumes_before_another_serves(monkeypatch, autojump_clock, ends):
    async def attach(server):
        await trio.sleep_until(8)
        ends[1].send(CHUNK.pack(0))
        await trio.sleep_forever()

    assert await verdict_after_search(monkeypatch, ends[0], attach) is Verdict.STAY
    assert trio.current_time() == 8


async def test_a_rejected_credential_ends_the_search(monkeypatch, autojump_clock, ends):
    async def attach(server):
        raise Unauthenticated("revoked")

    assert await verdict_after_search(monkeypatch, ends[0], attach) is Verdict.LEAVE
    assert trio.current_time() == SILENCE_S_MAX


@pytest.mark.parametrize("has_search", [False, True])
async def test_the_thread_closes_both_connections_when_it_leaves(monkeypatch, ends, has_search):
    searches = []

    async def search():
        searches.append(trio.current_time())  # raises outside the event loop

    monkeypatch.setattr(tls_relay, "monotonic", clock := Mock(return_value=0.0))
    monkeypatch.setattr(tls_relay, "GIVE_UP_S", float("inf"))
    local, client = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    ends[0].settimeout(0)
    with local, client:
        relay = tls_relay._Relay(ends[0], local, "node", search if has_search else None)
        clock.return_value = SILENCE_S_MAX
        await trio.to_thread.run_sync(relay.run)
        assert (local.fileno(), ends[0].fileno(), len(searches)) == (-1, -1, has_search)
