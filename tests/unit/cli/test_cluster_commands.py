"""The cluster commands on the command line: how they are dispatched, and what scripts receive."""

import json
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import pytest

from dwd.cli import init_join, main
from dwd.daemon.config import ServeOptions
from dwd.wire.admin.cluster import (
    InitReport,
    InitRequest,
    JoinReport,
    NodeJoinRequest,
    OkToStopReport,
    OkToStopRequest,
    ReadLevelRequest,
    TokenReport,
)
from dwd.wire.admin.reports import Report

TOKEN = TokenReport(token="dwj1.abc", expires=9, address="10.0.0.1:7420", began_to_listen=True)


@pytest.fixture
def daemon_requests(monkeypatch: pytest.MonkeyPatch) -> list[main.Invocation]:
    """Record the requests to the daemon, which replies with a token or a negative ok-to-stop report."""
    invocations: list[main.Invocation] = []

    def fake_daemon(invocation: main.Invocation) -> Report:
        invocations.append(invocation)
        if invocation.command.name == "token create":
            return TOKEN
        return OkToStopReport(
            ok=False, nodes=(2,), voters=3, needed=2, left=1, unreadable=0, zero_margin=0, reasons=("no",)
        )

    monkeypatch.setattr(main, "call_daemon", fake_daemon)
    monkeypatch.setitem(main._PERFORMED_HERE, "node ok-to-stop", fake_daemon)
    return invocations


def test_token_create_prints_only_the_token_on_stdout(
    daemon_requests: list[main.Invocation], capsys: pytest.CaptureFixture[str]
) -> None:
    """Scripts capture the token, so the notice that the node now listens goes to stderr."""
    assert main.main(["token", "create", "--data", "/d"]) == 0
    output = capsys.readouterr()
    assert output.out == "dwj1.abc\n"
    assert "10.0.0.1:7420" in output.err
    assert main.main(["token", "create", "--data", "/d", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["token"] == "dwj1.abc"


def test_a_negative_ok_to_stop_exits_1(
    daemon_requests: list[main.Invocation], capsys: pytest.CaptureFixture[str]
) -> None:
    """This is the exit code for findings. The command accepts several nodes."""
    assert main.main(["node", "ok-to-stop", "b", "c", "--data", "/d"]) == 1
    assert daemon_requests[0].request == OkToStopRequest(node=("b", "c"))
    assert "no" in capsys.readouterr().out


def test_init_and_join_run_without_a_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The arguments reach the local implementation, with relative paths resolved against the working directory."""
    monkeypatch.chdir(tmp_path)
    seen: list[object] = []

    def init(options: ServeOptions, request: InitRequest) -> InitReport:
        seen.extend((options.data, options.brick_paths, options.protection, request.rack))
        return InitReport(data="d", volume="v", name="a", address="h:1", bricks=(), protection="4+2")

    def join(data: Path, bricks: Sequence[Path], request: NodeJoinRequest) -> JoinReport:
        seen.extend((data, tuple(bricks), request.token, request.zone))
        return JoinReport(data="d", volume="v", id=2, name="b", address="h:1", bricks=())

    monkeypatch.setattr(init_join, "init", init)
    monkeypatch.setattr(init_join, "join", join)
    common = ["--data", "d", "--name", "a", "--listen", "h:1", "--brick", "one", "--brick", "/two"]
    assert main.main(["init", *common, "--rack", "r", "--protection", "Replica2"]) == 0
    assert main.main(["join", *common, "--zone", "z", "--token", "t"]) == 0
    bricks = (tmp_path / "one", Path("/two"))
    assert seen == [tmp_path / "d", bricks, "Replica2", "r", tmp_path / "d", bricks, "t", "z"]


def test_read_level_is_shown_or_set(daemon_requests: list[main.Invocation], capsys: pytest.CaptureFixture[str]) -> None:
    """Without a level, the command only queries. A path from the volume's root needs no mount."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dwd.cli.path_arguments.open_admin", nullcontext)
        for arguments in ([], ["local"]):
            assert main.main(["read-level", "/d", *arguments, "--data", "/d"]) == 1  # the stub's report is not clean
        assert main.main(["read-level", "/d", "fast", "--data", "/d"]) == main.USAGE
    assert [invocation.request for invocation in daemon_requests] == [
        ReadLevelRequest(path="/d"),
        ReadLevelRequest(path="/d", level="local"),
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        ["init", "--data", "d", "--name", "a"],
        ["join", "--data", "d", "--name", "a", "--listen", "h:1"],
        ["node", "remove", "--data", "d"],
        ["node", "ok-to-stop", "--data", "d"],
    ],
)
def test_a_missing_argument_is_a_usage_error(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """The error is reported before any request is sent."""
    assert main.main(arguments) == main.USAGE
    assert "dwd" in capsys.readouterr().err
