"""Regions for tests: each a real daemon with a mount, reached by the others through a wire that can be cut."""

import json
import os
import stat
import time
from pathlib import Path
from typing import Final

import attrs

from dwd.cli.admin_client import AdminConnection
from dwd.host.unix_socket import connect
from dwd.wire.admin.protocol import SOCKET_NAME
from dwd.wire.admin.regions import REGION_LS, RegionListReport, RegionListRequest, RegionRow
from tests.cluster.machines import Machine
from tests.harness.ports import free_port
from tests.mount.volume import dwd, wait_until
from tests.regions.wires import Wire

_POLL_S: Final = 0.1
_LOOK_S: Final = 10
_BEGIN_S_MAX: Final = 90


@attrs.define(eq=False)
class Site(Machine):
    """One region, of one node."""

    wire: Wire = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.wire = Wire(self.port)

    def init(self, *options: str) -> None:
        """Make its volume."""
        super().init("--address", f"127.0.0.1:{self.wire.port}", "--region", self.name, *options)

    def serve(self) -> None:
        """Run its daemon, unless its mount was quicker. Three of them begin on two cores, with their mounts."""
        self.launch()
        wait_until(lambda: self.is_there, "the daemon listens", _BEGIN_S_MAX)

    def begin(self, *options: str) -> None:
        """Make its volume, and run it."""
        self.init(*options)
        self.serve()

    def region_token(self) -> str:
        """Let one more region join."""
        token: str = self.ask("region token create")["token"]
        return token

    def enter(self, other: "Site", *options: str) -> None:
        """Join the group of another."""
        self.ask("region add", "--token", other.region_token(), *options)

    def rows(self) -> dict[str, RegionRow]:
        """As `dwd region ls` tells, by name."""
        with connect(self.data, SOCKET_NAME, _LOOK_S) as connected:
            report = AdminConnection(self.data, connected).call(REGION_LS, RegionListRequest(), lambda _: None)
        assert isinstance(report, RegionListReport), report
        return {row.name: row for row in report.regions}

    def refusal(self, verb: str, *arguments: str) -> str:
        """The code with which a verb is refused."""
        done = dwd(*verb.split(), "--data", self.data, "--json", *arguments, check=False)
        assert done.returncode == 3, done
        code: str = json.loads(done.stdout)["error"]["code"]
        return code


def make_site(root: Path, name: str) -> Site:
    """One of which nothing is made yet."""
    return Site(root, name, free_port())


def tree(top: Path) -> dict[str, tuple[object, ...]]:
    """All that users see below a mount, but for times of access."""
    found: dict[str, tuple[object, ...]] = {}
    links: dict[int, str] = {}
    for folder, folders, files in os.walk(top):
        for name in sorted([*folders, *files]):
            path = Path(folder) / name
            place = str(path.relative_to(top))
            found[place] = _seen(path, links.setdefault(path.lstat().st_ino, place))
    return found


def _seen(path: Path, first: str) -> tuple[object, ...]:
    status = path.lstat()
    about = (status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, status.st_nlink, status.st_rdev, first)
    xattrs = {
        name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
    }
    content: bytes | str = b""
    if stat.S_ISREG(status.st_mode):
        content = path.read_bytes()
    elif stat.S_ISLNK(status.st_mode):
        content = path.readlink().as_posix()
    return (*about, xattrs, content)


def wait_until_same(one: Path, other: Path, seconds: float = 20.0) -> dict[str, tuple[object, ...]]:
    """Wait until two mounts show the same, which is returned: either may still get what was done at the other."""
    expected: dict[str, tuple[object, ...]] = {}
    seen: dict[str, tuple[object, ...]] = {}

    def same() -> bool:
        time.sleep(_POLL_S)
        for path, shown in ((one, expected), (other, seen)):
            shown.clear()
            try:
                shown.update(tree(path))
            except FileNotFoundError:  # it changes while we look
                return False
        return seen == expected

    try:
        wait_until(same, "both show the same", seconds)
    except AssertionError:
        differ = {path for path in expected.keys() | seen.keys() if expected.get(path) != seen.get(path)}
        shown = [(path, str(expected.get(path))[:200], str(seen.get(path))[:200]) for path in sorted(differ)[:5]]
        raise AssertionError(f"{len(differ)} paths differ: {shown}") from None
    return expected
