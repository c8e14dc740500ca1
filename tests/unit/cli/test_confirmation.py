"""Where the command line does more than forward its arguments: confirmation prompts and path resolution."""

import io
import os
from pathlib import Path

import msgspec
import pytest

from dwd.cli import main, mount_places
from dwd.model.errors import NamespaceRefusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT
from dwd.servers.admin.server import ShowProgress, bind
from dwd.system.host import mountinfo as mounted_paths
from dwd.wire.admin.bricks import BRICK_ADD, BRICK_REMOVE, BrickAddRequest, BrickRemoveRequest, BrickReport
from dwd.wire.admin.command import Request
from dwd.wire.admin.protection import WHERE, WhereReport, WhereRequest
from dwd.wire.admin.registry import STATUS, StatusRequest
from dwd.wire.admin.reports import LogStatus, MountStatus, SegmentsStatus, SpaceStatus, StatusReport
from dwd.wire.mount_origin import MountOrigin
from tests.unit.cli.stub_daemon import daemon

STATUS_REPORT = StatusReport(
    state="serving", volume="", version="", pid=1, epoch=1, uptime_s=0.0, protection="4+2",
    space=SpaceStatus(total=0, available=0, used=0), inodes=0, inline_bytes=0,
    segments=SegmentsStatus(live=0, dead=0, bytes=0),
    log=LogStatus(term=0, commit=0, applied=0, durable=0, wal_bytes=0), bricks=(), mounts=(), findings=0, problems=(),
)  # fmt: skip
REPORT = BrickReport(
    id=3, path="/b/3", standing="active", weight=1.0, dry_run=False, shards=4, bytes_to_move=9, seconds=1.0, warning="",
    exposed=(),
)  # fmt: skip


class Recorder:
    """Handlers that record their requests."""

    def __init__(self, mount_point: Path) -> None:
        self.asked: list[Request] = []
        self._mount_point = mount_point
        self.served = (
            bind(BRICK_REMOVE, self._remove),
            bind(BRICK_ADD, self._add),
            bind(WHERE, self._where),
            bind(STATUS, self._status),
        )

    async def _remove(self, request: BrickRemoveRequest, _: ShowProgress) -> BrickReport:
        self.asked.append(request)
        return REPORT

    async def _add(self, request: BrickAddRequest, _: ShowProgress) -> BrickReport:
        self.asked.append(request)
        return REPORT

    async def _where(self, request: WhereRequest, _: ShowProgress) -> WhereReport:
        self.asked.append(request)
        raise NamespaceRefusal(2, request.path)

    async def _status(self, _: StatusRequest, __: ShowProgress) -> StatusReport:
        label = shown_name(os.fsencode(self._mount_point))
        mount = MountStatus(label=label, session="00", pid=1, exclusive=True)
        return msgspec.structs.replace(STATUS_REPORT, mounts=(mount,))


def test_a_destructive_command_without_a_terminal_requires_yes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is refused before any request reaches the daemon, unless --yes or --dry-run is given."""
    recorder = Recorder(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    command = ["brick", "remove", "3", "--force", "--data", str(tmp_path)]
    with daemon(tmp_path, recorder.served):
        for extra in ([], ["--json"]):
            assert main.main([*command, *extra]) == 3
        assert recorder.asked == []
        capsys.readouterr()
        assert main.main([*command, "--yes"]) == 0
        assert main.main([*command, "--dry-run"]) == 0
        assert main.main([*command[:3], *command[4:]]) == 0  # not destructive without --force, so there is no prompt
    safe = BrickRemoveRequest(id=3)
    forced = BrickRemoveRequest(id=3, force=True)
    assert recorder.asked == [forced, msgspec.structs.replace(forced, dry_run=True), safe]


class Terminal(io.StringIO):
    """Standard input that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("typed", "code"), [("yes\n", 0), ("no\n", 3), ("", 3)])
def test_a_terminal_user_sees_a_dry_run_and_must_confirm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], typed: str, code: int
) -> None:
    """The command runs only if the user types yes."""
    recorder = Recorder(tmp_path)
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    with daemon(tmp_path, recorder.served):
        assert main.main(["brick", "remove", "3", "--force", "--data", str(tmp_path)]) == code
    err = capsys.readouterr().err
    assert "bytes to move" in err
    assert "type yes" in err
    assert [request.dry_run for request in recorder.asked if isinstance(request, BrickRemoveRequest)] == [
        True,
        *([False] if code == 0 else []),
    ]


def test_a_relative_directory_is_sent_as_an_absolute_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon has a different working directory. Bytes that are not UTF-8 are escaped."""
    recorder = Recorder(tmp_path)
    monkeypatch.chdir(tmp_path)
    with daemon(tmp_path, recorder.served):
        assert main.main(["brick", "add", "new\udcff", "--data", str(tmp_path)]) == 0
    assert recorder.asked == [BrickAddRequest(folder=f"{tmp_path}/new\\xff")]


def test_a_path_on_a_mount_is_translated_to_a_volume_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A path on a mount of this volume is sent relative to the volume's root. Other paths are sent unchanged."""
    mounted = tmp_path / "mnt"
    mounted.mkdir()
    recorder = Recorder(mounted)
    mountinfo = tmp_path / "mountinfo"
    mountinfo.write_text(f"40 22 0:50 / {mounted} rw - fuse.dwfs data rw\n")
    monkeypatch.setattr(mounted_paths, "_MOUNTINFO", mountinfo)
    monkeypatch.setattr(mount_places, "read_origin", lambda _: MountOrigin(b"", ROOT))
    monkeypatch.chdir(mounted)
    with daemon(tmp_path, recorder.served):
        for typed in (f"{mounted}/a/b", "a/b", "/elsewhere", "."):
            assert main.main(["where", typed, "--data", str(tmp_path)]) == 3
        monkeypatch.chdir(tmp_path)
        assert main.main(["where", "a/b", "--data", str(tmp_path)]) == 2
    assert [request.path for request in recorder.asked if isinstance(request, WhereRequest)] == [
        "/a/b", "/a/b", "/elsewhere", "/",
    ]  # fmt: skip
