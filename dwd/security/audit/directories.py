"""The handlers of the `dwd audit directory` commands."""

import hashlib
import posixpath
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import AUDITED_MOUNTS, require
from dwd.model.errors import NotFound, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import InodeNumber
from dwd.security.audit.core.records import Event
from dwd.security.audit.mount_access import AccessRecorder, AuditedDirectory
from dwd.security.audit.trail import AuditTrail
from dwd.statemachine.schema.region_rows import has_remote_copy
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin import audit as wire
from dwd.wire.admin.users import CREDENTIAL_CACHE_S

_PATH_CHARACTERS_MAX: Final = 4096
_LOCAL: Final = "this list applies only to this region; run `dwd audit directory add` in each of the others too"


@attrs.frozen(kw_only=True)
class DirectoryCommands:
    """The commands of one node. Each raises Unreachable without a leader."""

    metadata: Metadata
    trail: AuditTrail
    recorder: AccessRecorder
    find_directory: Callable[[bytes], Awaitable[InodeNumber]]  # raises Refusal
    obstacles: Callable[[], Awaitable[list[str]]]  # the mounts and nodes that might not follow a new policy

    async def add(self, request: wire.DirectoryAddRequest) -> wire.DirectoriesReport:
        """Audit a directory, and wait until the mounts do. Raises Refusal."""
        await self.metadata.refresh()
        require(self.metadata.state.version, AUDITED_MOUNTS, "audited directories")
        path = _normalized(request.path)
        directory = AuditedDirectory(path, await self.find_directory(read_name(path)), self.trail.now_ms() // 1000)
        if obstacles := await self.obstacles():
            raise Refusal(f"nothing was changed, because not every mount can be audited: {'; '.join(obstacles[:8])}")
        await self.trail.record_durably()
        await self.recorder.documents.update(
            _key(path), lambda before: before if before and before.number == directory.number else directory
        )
        await trio.sleep(CREDENTIAL_CACHE_S)
        return await self.show()

    async def show(self) -> wire.DirectoriesReport:
        """Return the audited directories."""
        await self.metadata.refresh()
        rows = sorted(map(_row, self.recorder.documents.all().values()), key=lambda row: row.path)
        is_protected = self.recorder.is_protected
        warnings = (_LOCAL,) if rows and not is_protected and has_remote_copy(self.metadata.state) else ()
        return wire.DirectoriesReport(directories=tuple(rows), whole_volume=is_protected, warnings=warnings)

    async def remove(self, request: wire.DirectoryRemoveRequest) -> wire.DirectoriesReport:
        """Stop auditing a directory. Raises NotFound, or a Fault if the audit log cannot be written."""
        await self.metadata.refresh()
        path = _normalized(request.path)
        if (directory := self.recorder.documents.get(_key(path))) is None:
            raise NotFound(f"{path} is not an audited directory; `dwd audit directory ls` lists them")
        if not request.dry_run:
            await self.trail.record_durably(Event(kind="system", action="audit directory rm requested", path=path))
            await self.recorder.documents.update(_key(path), lambda _: None)
        return wire.DirectoriesReport(
            directories=(_row(directory),), whole_volume=self.recorder.is_protected, dry_run=request.dry_run
        )


def _normalized(path: str) -> str:
    if not 0 < len(path) <= _PATH_CHARACTERS_MAX:
        raise Refusal(f"give a directory of the volume, such as /records, in up to {_PATH_CHARACTERS_MAX} characters")
    return shown_name(posixpath.normpath(b"/" + read_name(path).lstrip(b"/")))


def _key(path: str) -> str:
    return hashlib.sha256(path.encode()).hexdigest()[:32]


def _row(directory: AuditedDirectory) -> wire.DirectoryRow:
    return wire.DirectoryRow(path=directory.path, inode=directory.number, since=directory.since)
