"""A link that silently drops all packets, tested in a separate network namespace. Needs root and ip(8)."""

import ctypes
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from dwd.model.errors import Unreachable
from dwd.model.ids import LogIndex
from dwd.wire.peer_messages import AskStateHash, StateHash
from tests.harness.time_limits import HANG_S, time_limit
from tests.peers.fake_nodes import ONE, TWO, Cluster, failure_of, linking, serving

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and ip"),
]

CLONE_NEWNET = 0x40000000


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


class Wire:
    """A veth pair with one end in a network namespace in which node 1 listens."""

    def __init__(self, cluster: Cluster) -> None:
        number = os.getpid() % 200
        self.name = f"dwfs-b{number}"
        self._host, self._remote = f"10.203.{number}.1", f"10.203.{number}.2"
        ip("netns", "add", self.name)
        ip("link", "add", f"{self.name}h", "type", "veth", "peer", "name", "far", "netns", self.name)
        ip("addr", "add", f"{self._host}/30", "dev", f"{self.name}h")
        ip("link", "set", f"{self.name}h", "up")
        ip("-n", self.name, "addr", "add", f"{self._remote}/30", "dev", "far")
        self.repair()
        self.address = ""
        self._cluster = cluster
        self._ready = threading.Event()
        self._scope = trio.CancelScope()
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        assert self._ready.wait(HANG_S)

    def _run(self) -> None:
        with Path(f"/run/netns/{self.name}").open("rb") as namespace:
            assert ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) == 0
        trio.run(self._serve)

    async def _serve(self) -> None:
        async with serving(self._cluster, ONE, host=self._remote) as served:
            self.address = served.address
            self._token = trio.lowlevel.current_trio_token()
            self._ready.set()
            with self._scope:
                await trio.sleep_forever()

    def cut(self) -> None:
        """Drop all packets without resetting any connection."""
        ip("-n", self.name, "link", "set", "far", "down")

    def repair(self) -> None:
        """Bring the link up again."""
        ip("-n", self.name, "link", "set", "far", "up")

    def close(self) -> None:
        """Stop the node, and delete the interfaces and the namespace."""
        assert self._token is not None
        trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
        self._thread.join(HANG_S)
        ip("link", "del", f"{self.name}h")
        ip("netns", "del", self.name)


@pytest.fixture
def wire(tmp_path: Path) -> Iterator[Wire]:
    """A veth link to node 1."""
    link = Wire(Cluster(tmp_path))
    yield link
    link.close()


async def test_a_cut_link_is_detected_and_reconnects(wire: Wire) -> None:
    """Both take seconds even on an idle link. Calls fail within their timeout while it is down."""
    async with linking(wire._cluster.node(TWO), {ONE: wire.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        await trio.to_thread.run_sync(wire.cut)
        await two.until(lambda: ONE not in two.links.connected(), time_limit(8))
        assert isinstance(await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 5)), Unreachable)
        await trio.sleep(4)
        await trio.to_thread.run_sync(wire.repair)
        await two.until(lambda: ONE in two.links.connected(), time_limit(6))
        assert await two.links.request(ONE, AskStateHash(LogIndex(1)), HANG_S) == (StateHash(b"hash of 1"), b"")
