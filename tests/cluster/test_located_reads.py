"""A client-only mount reads from the nodes that have the data, and from its serving node if they fail."""

import os
import signal
from pathlib import Path

import pytest

from tests.cluster.remote_mounts import add_user, counters, mount  # noqa: F401  fixture
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def sent_bytes(machines):
    return sum(int(Path(f"/proc/{machine.pid}/io").read_text().split()[3]) for machine in machines)


def test_under_a_tenth_of_a_cold_stream_is_relayed_and_failed_nodes_are_bypassed(three_nodes, mount):  # noqa: F811
    machines, content = three_nodes.machines, os.urandom((64 << 20) + 12345)
    first = three_nodes.leader()
    wait_until(lambda: {row["state"] for row in first.request("brick ls")["bricks"]} == {"online"}, "all are online")
    durably(first.mount() / "stream", content)
    first.unmount()
    token = add_user(first, "reader")["token"]
    remote = mount(first.address, "--token", token)
    before = sent_bytes(machines)
    assert (remote.path / "stream").read_bytes() == content
    assert len(content) < sent_bytes(machines) - before < 1.1 * len(content)  # a relayed byte is sent twice
    assert min(counters(machines, "dwfs_located_read_bytes_total")) > 0

    other = next(machine for machine in machines if machine is not first)
    with (mount(first.address, "--token", token).path / "stream").open("rb") as file:
        head = file.read(16 << 20)
        os.kill(other.pid, signal.SIGSTOP)
        try:
            assert head + file.read() == content
        finally:
            os.kill(other.pid, signal.SIGCONT)
