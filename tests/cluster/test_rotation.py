"""Three real daemons whose authority is changed: under load, and with a node that does not follow, kills included."""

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
from dwd.host.unix_socket import connect
from dwd.model.errors import DwError, NotTrusted
from dwd.model.ids import NodeId
from dwd.net.peer_dialer import PeerEndpoint, dial
from dwd.security.pki.credentials import Credentials
from dwd.wire.admin.ca import CA_STATUS, AuthorityStatusRequest
from dwd.wire.admin.protocol import SOCKET_NAME, Failed
from dwd.wire.peer_messages import Purpose
from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, Machine
from tests.cluster.test_refusals import refused, try_to_join
from tests.mount.volume import dwd, environment, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_LOAD_S = 1.5  # before and after
_ATTEMPTS = 20
_LOOK_S = 10  # for an answer of a daemon: it may wait for a leader


def dialled(kept: Path, whom: Machine, number: int) -> DwError | None:
    """What a node is told that shows a certificate of this folder; None: it is let in."""
    credentials = Credentials(kept / "ca.pem", kept / "node.pem", kept / "node.key")

    async def call() -> None:
        with trio.fail_after(10):
            (await dial(PeerEndpoint(NodeId(number), whom.address), credentials, Purpose.CALLS)).close()

    try:
        trio.run(call)
    except DwError as failure:
        return failure
    return None


def reason(kept: Path, whom: Machine, number: int) -> NotTrusted:
    """Why it is not let in. In TLS 1.3 who dials has finished before it is judged, and may be cut off unread."""
    for _ in range(_ATTEMPTS):
        failure = dialled(kept, whom, number)
        assert failure is not None
        if isinstance(failure, NotTrusted):
            return failure
    raise AssertionError("it is never told why")


def test_no_operation_fails_while_the_authority_is_changed(three: Cluster, tmp_path: Path) -> None:
    """Links are dialled anew under load; who shows what was shown before is refused, and a new node joins after it."""
    paths = [machine.mount() for machine in three.machines[:2]]
    first, last = three.machines[0], three.machines[2]
    kept, token = tmp_path / "old", first.token()
    shutil.copytree(last.data / "cluster", kept)
    assert dialled(kept, first, 1) is None
    writers = [Writer(path / f"w{number}") for number, path in enumerate(paths)]
    for writer in writers:
        writer.start()
    time.sleep(_LOAD_S)
    before = first.ask("ca status")
    report = last.ask("ca rotate", "--yes")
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
    failures = [dialled(kept, machine, number) for number, machine in enumerate(three.machines, 1)]
    assert [type(failure) for failure in failures] == [NotTrusted] * 3
    shutil.copy(last.data / "cluster/ca.pem", kept / "ca.pem")  # a thief takes the new one from any handshake
    failure = reason(kept, first, 1)
    assert "does not accept this node's certificate" in str(failure)
    assert "must rejoin with an empty data directory" in str(failure)
    message = try_to_join(three.machine(), token)["message"]
    assert re.search(r"has a different CA \(\w+\.\.\.\) from the one in the token", message), message
    three.machines.pop()
    three.grow()
    three.wait_for_voters(4)


class Held:
    """A node that cannot write one of its files: it does not follow."""

    def __init__(self, machine: Machine) -> None:
        self._folder = machine.data / "cluster"
        self._stack = ExitStack()

    def hold(self, name: str) -> None:
        """From now on it cannot replace this file."""
        path = self._folder / f"{name}.new"
        path.mkdir()
        self._stack.callback(path.rmdir)

    def release(self) -> None:
        """It can."""
        self._stack.close()


def waits_for(by: Machine) -> tuple[str, list[str]]:
    """The stage, and the nodes that hold it up; nothing, while a daemon is away."""
    try:
        with connect(by.data, SOCKET_NAME, _LOOK_S) as connected:
            report = AdminConnection(by.data, connected).call(CA_STATUS, AuthorityStatusRequest(), lambda _: None)
    except (OSError, DwError):
        return "", []
    if isinstance(report, Failed):
        return "", []
    return report.stage, [node.name for node in report.nodes if not node.done]


def held_at(stage: str, slow: Machine, by: Machine) -> None:
    """Wait until a leader says that only this node holds a stage up."""
    wait_until(lambda: waits_for(by) == (stage, [slow.name]), f"at stage {stage} {slow.name} is awaited", 30)


@pytest.mark.long
def test_kills_at_each_stage(three: Cluster) -> None:
    """One node does not follow: it is named, and nothing goes on; leader and followers die in each stage."""
    leader = three.leader()
    assert leader is not None
    slow, other = (machine for machine in three.machines if machine is not leader)
    held, token = Held(slow), leader.token()
    held.hold("ca.pem")
    asking = subprocess.Popen(
        [sys.executable, "-m", "dwd", "ca", "rotate", "--yes", "--json", "--data", str(other.data)],
        env=environment(),
        stdout=subprocess.PIPE,
    )
    held_at("trust", slow, other)
    again = refused(dwd("ca", "rotate", "--yes", "--json", "--data", other.data, check=False))
    assert (again["code"], "at stage trust" in again["message"]) == ("nothing-to-do", True)
    assert "a CA rotation is in progress" in try_to_join(three.machine(), token)["message"]
    three.machines.pop()
    leader.kill()
    leader.serve()
    held_at("trust", slow, other)
    held.release()
    held.hold("node.pem")
    held_at("issue", slow, leader)
    slow.kill()
    held_at("issue", slow, leader)
    held.release()
    slow.serve()
    wait_until(lambda: waits_for(leader) == ("settled", []), "it has followed", 30)
    assert json.loads(asking.communicate(timeout=60)[0])["stage"] == "settled"
