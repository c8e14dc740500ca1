"""Test regions: each is a real daemon with a mount, which its peers reach through a proxy that can be cut."""

import json
import os
import stat
import tempfile
import time
from pathlib import Path
from typing import Final

import attrs

from dwd.cli.admin_client import AdminConnection
from dwd.system.host.unix_socket import connect
from dwd.wire.admin.protocol import SOCKET_NAME
from dwd.wire.admin.regions import REGION_LS, RegionListReport, RegionListRequest, RegionRow
from tests.cluster.machines import Machine
from tests.harness.ports import free_port
from tests.harness.time_limits import HANG_S
from tests.mount.volume import dwd, wait_until
from tests.regions.wires import Wire

_POLL_S: Final = 0.1
_ADMIN_TIMEOUT_S: Final = 10
_START_TIMEOUT_S: Final = 90


@attrs.define(eq=False)
class Site(Machine):
    """A single-node region."""

    wire: Wire = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.wire = Wire(self.port)

    def init(self, *options: str) -> None:
        """Create the volume."""
        super().init("--address", f"127.0.0.1:{self.wire.port}", "--region", self.name, *options)

    def serve(self) -> None:
        """Start the daemon unless the mount already has. The timeout allows for three regions on two cores."""
        self.launch()
        wait_until(lambda: self.is_listening, "the daemon listens", _START_TIMEOUT_S)

    def begin(self, *options: str) -> None:
        """Create the volume and start the daemon."""
        self.init(*options)
        self.serve()

    def region_token(self) -> str:
        """Create a token with which one more region can join."""
        token: str = self.request("region token create")["token"]
        return token

    def enter(self, other: "Site", *options: str) -> None:
        """Join the region group of `other`."""
        self.request("region add", "--token", other.region_token(), *options)

    def rows(self) -> dict[str, RegionRow]:
        """Return the rows of `dwd region ls`, by name."""
        with connect(self.data, SOCKET_NAME, _ADMIN_TIMEOUT_S) as connected:
            report = AdminConnection(self.data, connected).call(REGION_LS, RegionListRequest(), lambda _: None)
        assert isinstance(report, RegionListReport), report
        return {row.name: row for row in report.regions}

    def refusal(self, command: str, *arguments: str) -> str:
        """Run a command that must be refused, and return its error code."""
        result = dwd(*command.split(), "--data", self.data, "--json", *arguments, check=False)
        assert result.returncode == 3, result
        code: str = json.loads(result.stdout)["error"]["code"]
        return code


def make_site(root: Path, name: str) -> Site:
    """Return a site that is not initialized yet."""
    return Site(root, name, free_port())


def admit_offline_region(token: str) -> None:
    """Use a token for a region that then disappears, so that the token's issuer is the primary of a group."""
    with tempfile.TemporaryDirectory(prefix="dwr-") as root:
        node = Machine(Path(root), "offline", free_port())
        node.init("--region", node.name)
        node.serve()
        try:
            node.request("region add", "--token", token)
        finally:
            node.stop()


def tree(top: Path) -> dict[str, tuple[object, ...]]:
    """Return the user-visible state of every path under `top`, except access times."""
    found: dict[str, tuple[object, ...]] = {}
    links: dict[int, str] = {}
    for directory, directories, files in os.walk(top):
        for name in sorted([*directories, *files]):
            path = Path(directory) / name
            relative_path = str(path.relative_to(top))
            found[relative_path] = _describe_entry(path, links.setdefault(path.lstat().st_ino, relative_path))
    return found


def _describe_entry(path: Path, first_link: str) -> tuple[object, ...]:
    status = path.lstat()
    attributes = (
        status.st_mode,
        status.st_uid,
        status.st_gid,
        status.st_mtime_ns,
        status.st_nlink,
        status.st_rdev,
        first_link,
    )
    xattrs = {
        name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
    }
    content: bytes | str = b""
    if stat.S_ISREG(status.st_mode):
        content = path.read_bytes()
    elif stat.S_ISLNK(status.st_mode):
        content = path.readlink().as_posix()
    return (*attributes, xattrs, content)


def wait_until_same(first: Path, second: Path, seconds: float = HANG_S) -> dict[str, tuple[object, ...]]:
    """Wait until two mounts show the same tree, and return it. Changes may still arrive in either direction."""
    expected: dict[str, tuple[object, ...]] = {}
    seen: dict[str, tuple[object, ...]] = {}

    def same() -> bool:
        time.sleep(_POLL_S)
        for path, shown in ((first, expected), (second, seen)):
            shown.clear()
            try:
                shown.update(tree(path))
            except FileNotFoundError:  # the tree changed during the scan
                return False
        return seen == expected

    try:
        wait_until(same, "both mounts show the same tree", seconds)
    except AssertionError:
        differ = {path for path in expected.keys() | seen.keys() if expected.get(path) != seen.get(path)}
        shown = [(path, str(expected.get(path))[:200], str(seen.get(path))[:200]) for path in sorted(differ)[:5]]
        raise AssertionError(f"{len(differ)} paths differ: {shown}") from None
    return expected
