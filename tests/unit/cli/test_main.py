"""The command line: parsing, output and exit codes, with a real admin socket where one is needed."""

import json
import os
import subprocess
import sys
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from dwd.cli import main
from dwd.cli.admin_client import open_admin
from dwd.cli.arguments import Usage, request_of
from dwd.codec.volume_identity import BrickLocation, VolumeIdentity, encode_identity
from dwd.daemon.config import ServeOptions
from dwd.model.ids import BrickId, NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.servers.admin.server import ShowProgress, bind
from dwd.wire.admin.cluster import READ_LEVEL
from dwd.wire.admin.geo import REGION_PROMOTE, PromoteRequest
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.regions import PromoteReport
from dwd.wire.admin.registry import (
    COMMANDS_BY_NAME,
    FSCK,
    STATISTICS,
    STOP,
    FsckRequest,
    StatisticsRequest,
    StopRequest,
)
from dwd.wire.admin.reports import FsckReport, StopReport
from tests.unit.cli.stub_daemon import BAD, daemon

TOP = Path(__file__).parents[3]


@contextmanager
def application(monkeypatch: pytest.MonkeyPatch, **functions: Callable[..., object]) -> Iterator[None]:
    """Stand-ins for the functions of dwd.daemon.app, which starts real daemons."""
    module = types.ModuleType("dwd.daemon.app")
    for name, function in functions.items():
        setattr(module, name, function)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "dwd.daemon.app", module)
        yield


def test_every_command_has_help(capsys: pytest.CaptureFixture[str]) -> None:
    """`dwd --help` lists each command and exit code, and each command's own help exits with 0."""
    for words in ([], *(command.words for command in COMMANDS_BY_NAME.values())):
        with pytest.raises(SystemExit) as raised:
            main.main([*words, "--help"])
        assert raised.value.code == 0
    text = capsys.readouterr().out
    assert "exit codes:" in text
    assert all(word in text for command in COMMANDS_BY_NAME.values() for word in command.words)
    assert "--metadata-only" in text


def test_a_request_is_built_from_the_arguments() -> None:
    """Options and positional arguments become fields. Omitted ones keep the request's default."""
    parser = main.build_parser()
    assert request_of(FSCK, parser.parse_args(["fsck"])) == FsckRequest(metadata_only=False)
    assert request_of(FSCK, parser.parse_args(["fsck", "--metadata-only"])) == FsckRequest(metadata_only=True)
    assert request_of(STATISTICS, parser.parse_args(["statistics", "wal"])) == StatisticsRequest(component="wal")
    with pytest.raises(Usage, match="surrogates"):
        request_of(READ_LEVEL, parser.parse_args(["read-level", "/a", "\udcff"]))


@pytest.mark.parametrize(
    "arguments",
    [[], ["dance"], ["config"], ["fsck", "--meta"], ["status", "--data"], ["serve", "--bricks", "x"],
     ["serve", "--bricks", "2", "--brick", "a"]],
)  # fmt: skip
def test_wrong_usage_exits_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """The error goes to stderr, or with --json to stdout as an object. Abbreviated options are not accepted."""
    assert main.main(arguments) == 2
    out, err = capsys.readouterr()
    assert (out, "[usage]" in err) == ("", True)
    assert main.main(["--json", *arguments]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "usage"


@pytest.mark.parametrize("arguments", [["status"], ["statistics"], ["volume", "show"]])
def test_a_command_without_a_daemon_exits_5(
    tmp_path: Path, arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """The error explains how to start a daemon, even if the data directory does not exist."""
    for data in (tmp_path, tmp_path / "absent"):
        assert main.main([*arguments, "--data", str(data)]) == 5
        assert "dwd serve" in capsys.readouterr().err
        assert main.main([*arguments, "--data", str(data), "--json"]) == 5
        assert json.loads(capsys.readouterr().out)["error"]["code"] == "not-running"


def test_a_report_is_a_table_or_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The same report is available as a table and as JSON."""
    with daemon(tmp_path):
        assert main.main(["statistics", "--data", str(tmp_path)]) == 0
        assert capsys.readouterr().out.split() == ["values", "wal.records", "=", "7"]
        assert main.main(["statistics", "--data", str(tmp_path), "--json"]) == 0
        assert capsys.readouterr().out == '{"values":{"wal.records":7}}\n'


def test_refusals_exit_3_faults_4_and_findings_1(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The JSON object carries the error code."""
    with daemon(tmp_path):
        for arguments, code, error in (
            (["statistics", "busy"], 3, "data-busy"),
            (["statistics", "broken"], 4, "brick-fault"),
            (["status"], 3, "unknown-verb"),
        ):
            assert main.main([*arguments, "--data", str(tmp_path), "--json"]) == code
            assert json.loads(capsys.readouterr().out)["error"]["code"] == error
        assert main.main(["fsck", "--data", str(tmp_path), "--json"]) == 1
        out, err = capsys.readouterr()
        assert (json.loads(out)["findings_total"], err) == (1, "")
        assert main.main(["fsck", "--metadata-only", "--data", str(tmp_path)]) == 0


def test_fsck_without_a_daemon_runs_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The request and the settings file reach the offline check, and its findings give exit code 1."""
    seen: list[tuple[ServeOptions, FsckRequest]] = []

    def offline_fsck(options: ServeOptions, request: FsckRequest, show: Callable[[Progress], None]) -> FsckReport:
        show(Progress(1, 1, "x", "y"))
        seen.append((options, request))
        return BAD

    (tmp_path / "dwd.toml").write_text('protection = "Replica2"\n')
    with application(monkeypatch, offline_fsck=offline_fsck):
        assert main.main(["fsck", "--data", str(tmp_path), "--metadata-only"]) == 1
    assert seen == [(ServeOptions(tmp_path, protection="Replica2", strict=False), FsckRequest(metadata_only=True))]
    assert "lost-segment" in capsys.readouterr().out


def test_version_includes_the_daemon_version_only_if_one_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for running in (False, True):
        if running:
            with daemon(tmp_path):
                assert main.main(["version", "--data", str(tmp_path), "--json"]) == 0
        else:
            assert main.main(["version", "--data", str(tmp_path), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["daemon"] == ("9.9.9" if running else None)


def test_config_check_reports_settings_and_names_an_unknown_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It needs no daemon."""
    (tmp_path / "dwd.toml").write_text("bricks = 6\n")
    bricks = (BrickLocation(BrickId(1), "bricks/0"),)
    identity = VolumeIdentity(VolumeId(b"\xab" * 16), NodeId(1), 1, Protection(4, 2), bricks, made=True)
    (tmp_path / "identity").write_bytes(encode_identity(identity))
    assert main.main(["config", "check", "--data", str(tmp_path), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["settings"], report["volume"], report["file_present"]) == ({"bricks": "6"}, "ab" * 16, True)
    (tmp_path / "dwd.toml").write_text("brciks = 6\n")
    assert main.main(["config", "check", "--data", str(tmp_path)]) == 3
    err = capsys.readouterr().err
    assert "brciks" in err
    assert "dwd.toml" in err


def test_serve_gets_its_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command line options reach the daemon, whose return value is the exit code."""
    seen: list[ServeOptions] = []

    def serve(options: ServeOptions) -> int:
        seen.append(options)
        return 7

    with application(monkeypatch, serve=serve):
        assert (
            main.main(["serve", "--data", str(tmp_path), "--brick", "/a", "--brick", "/b", "--metadata-mirrors", "2"])
            == 7
        )
    assert seen == [ServeOptions(tmp_path, brick_paths=(Path("/a"), Path("/b")), metadata_mirrors=2)]


def test_invalid_settings_are_refused_before_anything_is_created(tmp_path: Path) -> None:
    """An invalid protection leaves no data directory behind, even with --background."""
    for extra in ([], ["--background"]):
        assert main.main(["serve", "--data", str(tmp_path / "new"), "--protection", "RAID0", *extra]) == 3
    assert not (tmp_path / "new").exists()


def test_a_brick_path_that_is_not_utf8_is_refused(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The error names the path, which could not be stored in the volume's identity."""
    brick = str(tmp_path / "b\udcff")
    for extra in (["init", "--name", "a", "--listen", "127.0.0.1:7420"], ["serve", "--background"]):
        assert main.main([*extra, "--data", str(tmp_path / "new"), "--brick", brick]) == 3
        assert r"b\udcff" in capfd.readouterr().err
    assert not Path(brick).exists()


def test_stop_waits_for_the_process_and_succeeds_if_none_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    program = (
        "import sys, trio\n"
        f"sys.path.insert(0, {str(TOP)!r})\n"
        "from pathlib import Path\n"
        "from dwd.system.net.unix_listener import open_listener, peer_of\n"
        "from dwd.servers.admin.server import AdminGateway, bind\n"
        "from dwd.system.runtime.stall_timeout import StallTimeout\n"
        "from dwd.wire.admin.reports import StopReport\n"
        "from dwd.wire.admin.registry import STOP\n"
        "async def main():\n"
        "    asked = trio.Event()\n"
        "    async def stop(request, show):\n"
        "        asked.set()\n"
        "        return StopReport(was_running=True, pid=1)\n"
        "    gateway = AdminGateway([bind(STOP, stop)], owner_uid=0, peer_of=peer_of,\n"
        "                           audit=lambda record: None, wall_clock_ns=lambda: 0,\n"
        "                           stall_timeout=StallTimeout(lambda: ''), observers=(), guards=())\n"
        "    async with open_listener(Path(sys.argv[1]), 'dwd.sock') as listener, trio.open_nursery() as nursery:\n"
        "        nursery.start_soon(gateway.run, listener)\n"
        "        print('ready', flush=True)\n"
        "        await asked.wait()\n"
        "        nursery.cancel_scope.cancel()\n"
        "    await trio.sleep(0.3)\n"
        "    Path(sys.argv[1], 'ended').touch()\n"
        "trio.run(main)\n"
    )
    with subprocess.Popen([sys.executable, "-c", program, str(tmp_path)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        assert main.main(["stop", "--data", str(tmp_path), "--json"]) == 0
        assert (tmp_path / "ended").exists()
        assert json.loads(capsys.readouterr().out) == {"was_running": True, "pid": process.pid}
    assert main.main(["stop", "--data", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"was_running": False, "pid": None}


def run_program(*arguments: str, code: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `dwd` as a process, after executing `code`."""
    program = f"import sys\nfrom dwd.cli import main as cli\n{code}\nsys.exit(cli.main())"
    return subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=TOP, env=os.environ | environment, capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip


def test_a_bug_exits_70(tmp_path: Path) -> None:
    """A traceback goes to stderr and an error object to stdout. The code is never 1, which means findings."""
    result = run_program("status", "--json", "--data", str(tmp_path), code="cli.call_daemon = None")
    assert result.returncode == 70
    assert json.loads(result.stdout)["error"]["code"] == "bug"
    assert "Traceback" in result.stderr


def test_a_path_that_is_not_utf8_is_escaped_in_errors(tmp_path: Path) -> None:
    """Invalid bytes and terminal escapes are escaped in both text and JSON, even in the C locale."""
    data = f"{tmp_path}/\udcff\x1b[2J"
    for extra in ((), ("--json",)):
        result = run_program("status", "--data", data, *extra, LC_ALL="C")
        assert result.returncode == 5
        text = json.loads(result.stdout)["error"]["message"] if extra else result.stderr
        assert r"\xff\x1b[2J" in text


def test_a_background_daemon_that_cannot_start_reports_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command that started the daemon reports the child's error, error code and exit code."""
    (tmp_path / "brick").write_text("a file is no brick")
    arguments = ["serve", "--background", "--json", "--data", str(tmp_path / "data"), "--protection", "None"]
    code = main.main([*arguments, "--brick", str(tmp_path / "brick")])
    error = json.loads(capsys.readouterr().out)["error"]
    assert code == (4 if error["fault"] else 3)
    assert "brick" in error["message"]
    assert (tmp_path / "data/dwd.log").exists()


def test_the_parser_raises_usage_instead_of_exiting() -> None:
    with pytest.raises(Usage, match="dance"):
        main.build_parser().parse_args(["dance"])


async def ignore_stop(_request: StopRequest, _: ShowProgress) -> StopReport:
    """Acknowledge a stop request without stopping."""
    return StopReport(was_running=True, pid=0)


def test_a_daemon_that_does_not_exit_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The wait for its exit has a timeout."""
    monkeypatch.setattr(main, "_STOP_S_MAX", 0.1)
    with daemon(tmp_path, (bind(STOP, ignore_stop),)):
        assert main.main(["stop", "--data", str(tmp_path)]) == 5
    assert f"pid {os.getpid()}" in capsys.readouterr().err


def test_promote_outlasts_the_reply_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon may wait for the primary's last changes for longer than the client's reply timeout."""

    async def promote(_request: PromoteRequest, _: ShowProgress) -> PromoteReport:
        await trio.sleep(1.3)
        return PromoteReport(realms=(), dry_run=False, warning="")

    monkeypatch.setattr("dwd.servers.admin.server.HEARTBEAT_S", 0.0)
    monkeypatch.setattr(main, "open_admin", partial(open_admin, timeout_s=1))
    with daemon(tmp_path, (bind(REGION_PROMOTE, promote),)):
        assert main.main(["region", "promote", "--json", "--data", str(tmp_path)]) == 0


def test_a_python_without_seals_is_refused_and_can_import_the_daemon(tmp_path: Path) -> None:
    """The constants are missing from the start, so this needs a new process."""
    program = (
        "import fcntl, sys\n"
        "for name in [name for name in dir(fcntl) if 'SEAL' in name]: delattr(fcntl, name)\n"
        "import dwd.daemon.app, dwd.cli.main\n"
        "sys.exit(dwd.cli.main.main())"
    )
    argv = [sys.executable, "-c", program, "serve", "--json", "--data", str(tmp_path / "data")]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == main.REFUSED, done.stderr
    assert "your distribution's Python" in done.stdout


def test_a_python_that_lacks_system_calls_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """conda-forge's Python is an example. It is refused before anything is created."""
    monkeypatch.delattr(os, "memfd_create")
    assert main.main(["serve", "--data", str(tmp_path / "data")]) == main.REFUSED
    assert "your distribution's Python" in " ".join(capsys.readouterr().err.split())
    assert not (tmp_path / "data").exists()
