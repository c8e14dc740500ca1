"""The place in the volume of a file on one of this host's mounts."""

import os
import socket
import stat
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.cli.admin_client import ReportT, open_admin
from dwd.cli.invocation import silent
from dwd.model.errors import DwError, Fault, NotFound, NotPermitted, Refusal, Unreachable
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT
from dwd.system.host.mount_settings import read_settings
from dwd.system.host.mounted_paths import descend, find_on_mount, read_origin
from dwd.system.host.mountinfo import MountPoint, list_mounts
from dwd.wire.admin.cluster import NODE_LS, NodeListRequest
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.directory_paths import DIRECTORY_PATH, DirectoryPathRequest
from dwd.wire.admin.protocol import Failed, UnknownAdminCommand
from dwd.wire.admin.registry import STATUS, StatusRequest
from dwd.wire.admin.reports import StatusReport
from dwd.wire.mount_origin import SNAPSHOT_INODES, MountOrigin
from dwd.wire.remote_mount import remote_label

_ERRORS: Final = {error.code: error for error in (NotFound, NotPermitted, Unreachable)}


class MountPlaces:
    """The lookups of one command. They raise DwError, with a message that continues the typed path."""

    def __init__(self, data: Path) -> None:
        self._data = data

    def find(self, typed: str) -> MountOrigin | None:
        """Return the place of a path, or None if it is not on a mount."""
        mounts = list_mounts()
        if (found := find_on_mount(typed, mounts)) is None:
            return None
        mount, path = found
        try:
            origin = read_origin(mount) or self._infer_origin(mount, mounts)
            place = descend(origin, mount.path, path)
        except OSError as error:
            raise Refusal(f"the mount at {_shown(mount.path)} cannot be accessed: {error.strerror}") from error
        if place.volume.hex() != self._status.volume:
            raise Refusal(
                f"{_shown(mount.path)} is a mount of another volume ({_shown(mount.source)}) than the one in "
                f"{_shown(self._data)}, which --data selects"
            )
        if place.lists_snapshots:
            raise Refusal("it lists the snapshots, and is no directory of the volume")
        return self._bound_file(place, mount) if place.file else place

    def path(self, place: MountOrigin, snapshot: str = "") -> str | None:
        """Return the escaped path that a place has now or in a snapshot; None if its directory does not exist there."""
        top: str | None = "/"
        if place.directory != ROOT:
            top = self._call(DIRECTORY_PATH, DirectoryPathRequest(directory=place.directory, snapshot=snapshot)).path
        return None if top is None else shown_name(b"/".join((read_name(top).rstrip(b"/"), *place.names)) or b"/")

    def _bound_file(self, place: MountOrigin, mount: MountPoint) -> MountOrigin:
        """Name the file of a bind mount. Only the kernel knows the name, and it may be outdated."""
        request = DirectoryPathRequest(directory=place.directory, snapshot=place.snapshot, below=_shown(mount.root))
        if self._call(DIRECTORY_PATH, request).inode_below != place.file:
            raise Refusal(f"the file that is mounted at {_shown(mount.path)} has been renamed or removed")
        return replace(place, names=(*map(os.fsencode, mount.root.parts[1:]), *place.names), file=0)

    def _infer_origin(self, mount: MountPoint, mounts: Sequence[MountPoint]) -> MountOrigin:
        """Identify a mount of release 0.3.0 or earlier by its settings and its session. Raises OSError too."""
        topmost = {other.path: other for other in mounts}.values()
        points = [other.path for other in topmost if other.device == mount.device and other.root == Path("/")]
        settings = next(filter(None, map(read_settings, points)), None)
        source = mount.source if settings is None else os.fsdecode(read_name(settings.data))
        host, labels = _shown(socket.gethostname()), {session.label for session in self._status.mounts}
        has_session = any(not labels.isdisjoint((point, remote_label(host, point))) for point in map(_shown, points))
        volume = _volume_in(Path(source))
        if volume is None and (has_session or self._has_server(source)):
            volume = bytes.fromhex(self._status.volume)
        may_be_snapshot = settings is None and not has_session and mount.options.partition(" ")[2].startswith("ro")
        status = mount.path.stat()
        is_file = not stat.S_ISDIR(status.st_mode)
        if volume is None or may_be_snapshot or status.st_ino in SNAPSHOT_INODES or (is_file and not points):
            raise Refusal(
                f"{_shown(mount.path)} cannot be identified as a mount of this volume until it is mounted again, "
                "because an earlier release serves it"
            )
        origin = MountOrigin(volume, status.st_ino, snapshot="" if settings is None else settings.value("snapshot"))
        return replace(origin, directory=points[0].stat().st_ino, file=status.st_ino) if is_file else origin

    def _has_server(self, source: str) -> bool:
        if source.startswith("/") or ":" not in source:
            return False
        return any(node.address in source.split(",") for node in self._call(NODE_LS, NodeListRequest()).nodes)

    @cached_property
    def _status(self) -> StatusReport:
        return self._call(STATUS, StatusRequest())

    def _call(self, command: AdminCommand[Request, ReportT], request: Request) -> ReportT:
        with open_admin(self._data) as connection:
            reply = connection.call(command, request, silent)
        if not isinstance(reply, Failed):
            return reply
        if reply.code == UnknownAdminCommand.code:
            raise Refusal("the daemon's release cannot find the path of a mounted subdirectory")
        raise _ERRORS.get(reply.code, Fault if reply.fault else Refusal)(reply.message)


def _volume_in(data: Path) -> bytes | None:
    from dwd.system.host.data_dir import read_identity  # noqa: PLC0415 - slow to import

    with suppress(DwError):  # the source of a mount need not be a data directory, or a readable one
        if data.is_absolute() and (identity := read_identity(data)) is not None:
            return identity.volume
    return None


def _shown(path: Path | str) -> str:
    return shown_name(os.fsencode(path))
