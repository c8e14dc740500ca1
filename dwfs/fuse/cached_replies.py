"""Lookups and attribute requests that the caches can answer without waiting (ADR 62).

The shim calls these functions before pyfuse3 sees the request, and sends the reply itself. That saves the coroutines
and objects of a handler. A result of None passes the request on to dwfs.fuse.operations.
"""

from typing import Final, TypeAlias

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import NAME_BYTES_MAX
from dwfs.cache.kernel_names import FIRST_ALIAS
from dwfs.client.fd_poller import REQUESTS
from dwfs.engine.assembly import Engine
from dwfs.engine.metrics import INODES, METERS
from dwfs.fuse.entries import LISTED_BYTES, PREFERRED_BYTES
from dwfs.fuse.node_ids import NodeIds

# The timeouts of the name and of the attributes, then the fields of `struct stat`. A missing name has only the first.
CachedReply: TypeAlias = tuple[float | int, ...]

_LOOKUPS: Final = METERS["lookup"]
_GETATTRS: Final = METERS["getattr"]


class CachedReplies:
    """The shim's view of the engine. Requests that are timed or traced are left to the handlers."""

    def __init__(self, engine: Engine, nodes: NodeIds, snapdir: bytes) -> None:
        self._special_names = frozenset({b".", b"..", snapdir})
        self._engine = engine
        self._find = engine.namespace.find_cached
        self._known = engine.inodes.known
        self._published = engine.files.published_at_once
        self._kernel = engine.kernel
        self._coherence = engine.coherence
        self._nodes = nodes
        self._auditor = engine.auditor
        self._unsettled = engine.kernel.directories.unsettled

    def lookup(self, parent: InodeNumber, name: bytes, thread: int) -> CachedReply | None:
        """Answer a lookup."""
        if not (_LOOKUPS.left and REQUESTS.plain_s) or name in self._special_names or len(name) > NAME_BYTES_MAX:
            return None
        if parent == ROOT:
            parent = self._engine.root
        elif parent >= FIRST_ALIAS:
            return None
        is_cached, stored = self._find(parent, name)
        inode = None if stored is None else self._published(stored)
        if not is_cached or (stored is not None and inode is None):
            return None
        is_shared = not self._coherence.exclusive
        if inode is None:
            if is_shared:
                self._nodes.missed((parent, name), thread)
        elif (is_shared or inode.is_directory) and not self._nodes.found((parent, name), inode, thread, REQUESTS.last):
            return None
        _LOOKUPS.left -= 1
        _LOOKUPS.plain += 1
        if inode is None:
            return (self._kernel.absent(parent, name, thread),)
        self._engine.references.record_lookup(inode.number)
        if self._auditor.is_active:
            self._auditor.links.add(inode.number, (parent, name))
        return _reply(inode, *self._kernel.entry(parent, name, inode, thread))

    def getattr(self, number: InodeNumber, thread: int) -> CachedReply | None:
        """Answer a request for attributes."""
        if not (_GETATTRS.left and REQUESTS.plain_s) or number >= FIRST_ALIAS or number in self._unsettled:
            return None
        stored = self._known(self._engine.root if number == ROOT else number)
        inode = None if stored is None else self._published(stored)
        if inode is None:
            return None
        _GETATTRS.left -= 1
        _GETATTRS.plain += 1
        INODES.hits += 1
        return _reply(inode, 0.0, self._kernel.attributes(inode, thread))


def _reply(inode: Inode, name_s: float, attributes_s: float) -> CachedReply:
    preferred = LISTED_BYTES if inode.is_directory else PREFERRED_BYTES
    return (
        name_s, attributes_s, inode.number, inode.mode, inode.links, inode.uid, inode.gid, inode.device, inode.size,
        inode.stat_blocks, preferred, inode.atime, inode.mtime, inode.ctime,
    )  # fmt: skip
