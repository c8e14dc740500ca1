"""`dwd conflict extract`, which runs in the command line's process."""

import os
from contextlib import suppress
from pathlib import Path

from dwd.cli.admin_client import NotRunning, open_admin
from dwd.daemon.unlocking import unlock
from dwd.geo.io.sealed_branches import SealedBranches
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.model.errors import NameTaken, NotFound, NothingToDo, NotPermitted, UnknownConflict
from dwd.model.escaping import read_name, shown_name
from dwd.security.compliance.enforcement import is_protected
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.sqlite_snapshot import open_snapshot
from dwd.system.host.data_dir import read_identity
from dwd.system.host.key_source import source_of
from dwd.wire.admin.compliance import EXTRACT_AUTHORIZE, ExtractAuthorizeRequest
from dwd.wire.admin.keys import ConflictExtractReport, ConflictExtractRequest
from dwd.wire.admin.protocol import Failed, UnknownAdminCommand


def extract(data: Path, request: ConflictExtractRequest) -> ConflictExtractReport | Failed:
    """Decrypt a branch into a new subdirectory. Raises Refusal, Fault."""
    identity = read_identity(data) if data.is_dir() else None
    if identity is None:
        raise NotFound(f"data directory {data} contains no volume")
    unlock(data, source_of(request), identity)
    if (key := key_of(identity.volume)) is None:
        raise NothingToDo("the volume is not encrypted, so a branch is a directory of plain files already")
    if (refusal := _authorize(data, request)) is not None:
        return refusal
    branches, (node, _, name) = SealedBranches(data, key), request.id.partition(":")
    if node != str(identity.node) or name not in branches.directories():
        raise UnknownConflict(f"this node has no branch {request.id!r}; run the command on the node that stores it")
    directory = Path(os.fsdecode(read_name(request.directory)))
    if os.path.lexists(directory / name):
        raise NameTaken(f"{directory / name} already exists")
    branches.extract(name, UnshippedStore(directory, ""))
    return ConflictExtractReport(path=shown_name(os.fsencode(directory / name)))


def _authorize(data: Path, request: ConflictExtractRequest) -> Failed | None:
    """Have the daemon check the caller's grant. Without a daemon that can, only an unprotected volume passes."""
    with suppress(NotRunning), open_admin(data) as connection:
        intent = ExtractAuthorizeRequest(branch=request.id, directory=request.directory)
        if not isinstance(reply := connection.call(EXTRACT_AUTHORIZE, intent, lambda _: None), Failed):
            return None
        if reply.code != UnknownAdminCommand.code:
            return reply
    with open_snapshot(data / "store" / "namespace.db") as store:
        if is_protected(State(store)):
            raise NotPermitted("protected files require a grant and an audit record; start the daemon first")
    return None
