"""Dozens of mounts on one volume."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.limits import LEASE_INODES_MAX, LEASED_INODES_MAX
from dwd.statemachine.schema.commands import TakeLease
from dwd.wire.messages import LeasesRecalled
from tests.cluster.scopes import RawClient
from tests.gateway.harness import add_user
from tests.harness.sizes import size
from tests.mount.volume import wait_until
from tests.sharing.many_mounts import KEPT, contents, prepare, work

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_every_mount_makes_progress_and_sees_the_files_of_the_others(volume):
    mounts = size(6, 64)
    prepare(volume.path, mounts, 5)
    with ThreadPoolExecutor(2) as pool:
        roots = [volume.path, *pool.map(lambda number: volume.mount(at=f"m{number}"), range(1, mounts))]
    for number, (rounds, _) in enumerate(work(roots, 5, 0, size(4, 30))):
        found = {int(path.name): path.read_bytes() for path in (roots[number - 1] / f"own{number}").iterdir()}
        assert rounds
        assert found == {name: contents(number, name) for name in range(rounds)[-KEPT:]}
    volume.assert_fsck_clean()


def test_a_mount_obtains_a_lease_after_others_have_asked_for_all(clusters):
    cluster = clusters()
    cluster.begin(1)
    (node,) = cluster.machines
    root, token = node.mount(), add_user(node.data, "hosts", 0, "--role", "mount").token
    for number in range(16 * LEASE_INODES_MAX):
        (root / str(number)).touch()
    numbers = [path.stat().st_ino for path in root.iterdir()]
    requests = [TakeLease(tuple(numbers[first::16]), False) for first in range(16)] * 4
    late, *early = clients = [
        RawClient(node.address, token) for _ in range(1 + LEASED_INODES_MAX // (4 * len(numbers)))
    ]
    for client in clients:
        client.hello()
    for client in early:
        for request in requests:
            client.change(request)
    wait_until(lambda: late.change(requests[0]).id, "the last mount has a lease")
    early[0].change(requests[0])
    assert any(isinstance(push, LeasesRecalled) for push in early[0].pushes)
    for client in clients:
        client.socket.close()
