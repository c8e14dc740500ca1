"""The commands about nodes as they are typed: what goes to whom, and what a script gets."""

import json
from collections.abc import Sequence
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
def asked(monkeypatch: pytest.MonkeyPatch) -> list[main.Invocation]:
    """What the daemon was asked; it answers with a token, or that nothing may be stopped."""
    invocations: list[main.Invocation] = []

    def ask(invocation: main.Invocation) -> Report:
        invocations.append(invocation)
        if invocation.verb.name == "token create":
            return TOKEN
        return OkToStopReport(
            ok=False, nodes=(2,), voters=3, needed=2, left=1, unreadable=0, zero_margin=0, reasons=("no",)
        )

    monkeypatch.setattr(main, "ask_daemon", ask)
    monkeypatch.setitem(main._PERFORMED_HERE, "node ok-to-stop", ask)
    return invocations


def test_token_is_all_that_is_printed(asked: list[main.Invocation], capsys: pytest.CaptureFixture[str]) -> None:
    """A script hands it on; that the node listens now is said on stderr."""
    assert main.main(["token", "create", "--data", "/d"]) == 0
    said = capsys.readouterr()
    assert said.out == "dwj1.abc\n"
    assert "10.0.0.1:7420" in said.err
    assert main.main(["token", "create", "--data", "/d", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["token"] == "dwj1.abc"


def test_ok_to_stop_says_no(asked: list[main.Invocation], capsys: pytest.CaptureFixture[str]) -> None:
    """With the exit code of findings; several nodes may be named."""
    assert main.main(["node", "ok-to-stop", "b", "c", "--data", "/d"]) == 1
    assert asked[0].request == OkToStopRequest(node=("b", "c"))
    assert "no" in capsys.readouterr().out


def test_init_and_join_ask_no_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What was typed goes to the folder; relative paths begin where the command is run."""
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


def test_read_level_is_shown_or_set(asked: list[main.Invocation], capsys: pytest.CaptureFixture[str]) -> None:
    """Without a level it is only asked for; a path from the volume's root needs no mount."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(main, "_complete", lambda _, __, typed: typed)
        for typed in ([], ["local"]):
            assert (
                main.main(["read-level", "/d", *typed, "--data", "/d"]) == 1
            )  # what the stand-in answers is not clean
        assert main.main(["read-level", "/d", "fast", "--data", "/d"]) == main.USAGE
    assert [one.request for one in asked] == [ReadLevelRequest(path="/d"), ReadLevelRequest(path="/d", level="local")]


@pytest.mark.parametrize(
    "typed",
    [
        ["init", "--data", "d", "--name", "a"],
        ["join", "--data", "d", "--name", "a", "--listen", "h:1"],
        ["node", "remove", "--data", "d"],
        ["node", "ok-to-stop", "--data", "d"],
    ],
)
def test_what_is_missing(typed: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Wrong usage, before anybody is asked."""
    assert main.main(typed) == main.USAGE
    assert "dwd" in capsys.readouterr().err
