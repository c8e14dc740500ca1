"""CA rotation on three real daemons: under load, with a lagging node, and with kills."""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from dwd.cli.admin_client import AdminConnection
from dwd.model.errors import DwError, NotTrusted
from dwd.model.ids import NodeId
from dwd.system.host.unix_socket import connect
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.pki.credentials import Credentials
from dwd.wire.admin.ca import CA_STATUS, AuthorityStatusRequest
from dwd.wire.admin.protocol import SOCKET_NAME, Failed
from dwd.wire.peer_messages import Purpose
from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, Machine
from tests.cluster.refusals import refused, try_to_join
from tests.harness.time_limits import HANG_S, time_limit
from tests.mount.volume import dwd, environment, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_LOAD_S = 1.5  # before and after
_ATTEMPTS = 20
_ADMIN_TIMEOUT_S = 10  # the daemon may wait for a leader before it replies


def try_dial(credentials_dir: Path, target: Machine, number: int) -> DwError | None:
    """Dial a node with the certificate in a directory, and return the error, or None on success."""
    credentials = Credentials(
        credentials_dir / "ca.pem", credentials_dir / "node.pem", credentials_dir / "node.key", run=b"", histories=None
    )

    async def call() -> None:
        with trio.fail_after(HANG_S):
            (await dial(PeerEndpoint(NodeId(number), target.address), credentials, Purpose.CALLS)).close()

    try:
        trio.run(call)
    except DwError as failure:
        return failure
    return None


def rejection_reason(credentials_dir: Path, target: Machine, number: int) -> NotTrusted:
    """Return why a node rejects a certificate.

    In TLS 1.3 the client finishes its handshake before the server verifies it, so the connection may close before the
    alert is read.
    """
    for _ in range(_ATTEMPTS):
        failure = try_dial(credentials_dir, target, number)
        assert failure is not None
        if isinstance(failure, NotTrusted):
            return failure
    raise AssertionError("no attempt received the reason")


def test_no_operation_fails_during_a_ca_rotation(three_nodes: Cluster, tmp_path: Path) -> None:
    """Peers reconnect under load. Afterward, old certificates are refused and a new node can join."""
    paths = [machine.mount() for machine in three_nodes.machines[:2]]
    first, last = three_nodes.machines[0], three_nodes.machines[2]
    old_credentials, token = tmp_path / "old", first.token()
    shutil.copytree(last.data / "cluster", old_credentials)
    assert try_dial(old_credentials, first, 1) is None
    writers = [Writer(path / f"w{number}") for number, path in enumerate(paths)]
    for writer in writers:
        writer.start()
    time.sleep(_LOAD_S)
    before = first.request("ca status")
    report = last.request("ca rotate", "--yes")
    rounds = [writer.done for writer in writers]
    time.sleep(_LOAD_S)
    for writer in writers:
        writer.stop()
    assert (report["stage"], report["under_way"], [node["done"] for node in report["nodes"]]) == (
        "settled",
        False,
        [True] * 3,
    )
    assert report["authority"] != before["authority"]
    for writer, count in zip(writers, rounds, strict=True):
        assert not writer.errors, writer.errors
        assert writer.done > count
        check_history(writer, paths[1])
    failures = [try_dial(old_credentials, machine, number) for number, machine in enumerate(three_nodes.machines, 1)]
    assert [type(failure) for failure in failures] == [NotTrusted] * 3
    # an attacker can get the new CA from any handshake
    shutil.copy(last.data / "cluster/ca.pem", old_credentials / "ca.pem")
    failure = rejection_reason(old_credentials, first, 1)
    assert "does not accept this node's certificate" in str(failure)
    assert "must rejoin with an empty data directory" in str(failure)
    message = try_to_join(three_nodes.machine(), token)["message"]
    assert re.search(r"has a different CA \(\w+\.\.\.\) from the one in the token", message), message
    three_nodes.machines.pop()
    three_nodes.grow()
    three_nodes.wait_for_voters(4)


class FileBlocker:
    """Stalls a node's rotation by making one of its certificate files impossible to replace."""

    def __init__(self, machine: Machine) -> None:
        self._directory = machine.data / "cluster"
        self._stack = ExitStack()

    def hold(self, name: str) -> None:
        """Prevent the node from replacing a file."""
        path = self._directory / f"{name}.new"
        path.mkdir()
        self._stack.callback(path.rmdir)

    def release(self) -> None:
        """Remove all blocks."""
        self._stack.close()


def rotation_status(via: Machine) -> tuple[str, list[str]]:
    """Return the stage and the nodes that it waits for, or empty values if the daemon is unavailable."""
    try:
        with connect(via.data, SOCKET_NAME, _ADMIN_TIMEOUT_S) as connected:
            report = AdminConnection(via.data, connected).call(CA_STATUS, AuthorityStatusRequest(), lambda _: None)
    except (OSError, DwError):
        return "", []
    if isinstance(report, Failed):
        return "", []
    return report.stage, [node.name for node in report.nodes if not node.done]


def wait_until_blocked_at(stage: str, slow: Machine, via: Machine) -> None:
    """Wait until the leader reports that a stage waits only for the node `slow`."""
    wait_until(
        lambda: rotation_status(via) == (stage, [slow.name]), f"at stage {stage} {slow.name} is awaited", time_limit(30)
    )


@pytest.mark.long
def test_a_rotation_waits_for_a_lagging_node_and_survives_kills(three_nodes: Cluster) -> None:
    """The lagging node is named and blocks each stage. The leader and a follower are killed meanwhile."""
    leader = three_nodes.leader()
    assert leader is not None
    slow, other = (machine for machine in three_nodes.machines if machine is not leader)
    blocker, token = FileBlocker(slow), leader.token()
    blocker.hold("ca.pem")
    rotation = subprocess.Popen(
        [sys.executable, "-m", "dwd", "ca", "rotate", "--yes", "--json", "--data", str(other.data)],
        env=environment(),
        stdout=subprocess.PIPE,
    )
    wait_until_blocked_at("trust", slow, other)
    again = refused(dwd("ca", "rotate", "--yes", "--json", "--data", other.data, check=False))
    assert (again["code"], "at stage trust" in again["message"]) == ("nothing-to-do", True)
    assert "a CA rotation is in progress" in try_to_join(three_nodes.machine(), token)["message"]
    three_nodes.machines.pop()
    leader.kill()
    leader.serve()
    wait_until_blocked_at("trust", slow, other)
    blocker.release()
    blocker.hold("node.pem")
    wait_until_blocked_at("issue", slow, leader)
    slow.kill()
    wait_until_blocked_at("issue", slow, leader)
    blocker.release()
    slow.serve()
    wait_until(lambda: rotation_status(leader) == ("settled", []), "the rotation is complete", 30)
    assert json.loads(rotation.communicate(timeout=60)[0])["stage"] == "settled"
