"""What an inode looks like now: as the daemon last told it, with what is still dirty here on top.

An answer may be old when it is looked at. A flight may have landed meanwhile: the daemon gave the answer before it
took the bytes, and one read of the socket brought both; shown then, it would lack what is no longer dirty. Or
all that was known was forgotten meanwhile, a newer answer with it. So who asks notes the moment before (asking()).
"""

import errno
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.namespace.outcomes import Done
from dwd.wire.messages import Found, GetInode
from dwfs.answers import expect
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import Dirty, DirtyFile
from dwfs.cache.inodes import AHEAD, Asked, InodeCache
from dwfs.client import Client, NamespaceOperation
from dwfs.metering import INODES

_TOLD_MAX: Final = 128  # the oldest goes; the kernel asks who may open a file right before it opens it


class Inodes:
    """The daemon's inodes, cached while the volume is ours alone, and under leases."""

    def __init__(self, client: Client, coherence: Coherence, dirty: Dirty) -> None:
        self._client = client
        self._coherence = coherence
        self._dirty = dirty
        self.cache = InodeCache()
        self._told: dict[InodeNumber, Inode] = {}  # the last answers to get(), cached or not
        self._read_only: set[InodeNumber] = set()  # those of them of which it said so
        self.forgotten = 0  # how often all was forgotten: what was kept elsewhere since before is void as well

    async def get(self, number: InodeNumber) -> Inode:
        """An inode as it is stored.

        Raises:
            NamespaceRefusal: ESTALE, it is gone.
            Fault: the daemon cannot say.
        """
        inode = self.known(number)
        if inode is not None:
            INODES.hits += 1
            return inode
        INODES.misses += 1
        read_only = False
        while inode is None:
            asked = self.asking()
            had_some = self._dirty.get(number) is not None
            found = expect(await self._client.call(GetInode(number)), Found)
            answer, read_only = found.inode, found.read_only
            if answer is None:
                raise NamespaceRefusal(errno.ESTALE, f"inode {number} is gone")
            if had_some and asked.landings != self._dirty.landings:
                continue
            self.learn((answer,), asked)
            inode = self.cache.newest(answer)
        self._told.pop(number, None)
        self._told[number] = inode
        (self._read_only.add if read_only else self._read_only.discard)(number)
        if len(self._told) > _TOLD_MAX:
            oldest = next(iter(self._told))
            del self._told[oldest]
            self._read_only.discard(oldest)
        return inode

    async def get_to_write(self, number: InodeNumber) -> Inode:
        """The same of a file that is to be written to. Raises NamespaceRefusal(EROFS), too: its home is elsewhere."""
        inode = await self.get(number)
        if number in self._read_only and not self._coherence.exclusive:
            raise NamespaceRefusal(errno.EROFS)
        return inode

    def was_read_only(self, number: InodeNumber) -> bool:
        """A guess, as last_told() is."""
        return number in self._read_only

    def last_told(self, number: InodeNumber) -> Inode | None:
        """An inode as it was at some time: good for a guess, and never for an answer."""
        return self.cache.get(number) or self._told.get(number)

    def is_kept(self, number: InodeNumber) -> bool:
        """Whether what the daemon tells of an inode may be cached."""
        return self._coherence.exclusive or self._coherence.leases.covers(number)

    def known(self, number: InodeNumber) -> Inode | None:
        """An inode as it is stored, if nobody has to be asked."""
        return self.cache.get(number) if self._coherence.trusts(number) else None

    async def change(self, operation: NamespaceOperation) -> Done:
        """Have the daemon make a change, and learn what it has come to. Raises as Client.call()."""
        asked, leases = self.asking(), self._coherence.leases
        leases.changes_asked += 1
        try:
            done = await self._client.mutate(operation)
        finally:
            leases.changes_asked -= 1
        self.learn_changed(done.inodes, asked)
        return done

    async def get_stored(self, number: InodeNumber) -> Inode:
        """An inode in a revision that the daemon has given it: not one that is foreseen. Raises as get()."""
        while (inode := await self.get(number)).changed >= AHEAD:
            self.cache.drop(number)
        return inode

    def asking(self) -> Asked:
        """The moment, to be noted before the daemon is asked for anything that tells of inodes."""
        return Asked(self._dirty.landings, self.forgotten, self.cache.changes)

    async def current(self, answer: Inode, asked: Asked) -> Inode:
        """An inode that an answer brought, asked for anew if flights have landed since. Raises as get()."""
        self.learn((answer,), asked)
        if asked.landings == self._dirty.landings or not answer.is_regular:
            return self.cache.newest(answer)
        return await self.get(answer.number)

    def is_in_doubt(self, number: InodeNumber) -> bool:
        """Whether bytes of a file fly under a lease that is not trusted now: nothing is to be shown until they land.

        They may have been stored long ago, with only the answer late, and another mount may have covered or cut them.
        """
        file = self._dirty.get(number)
        return file is not None and bool(file.lease and file.flights) and not self._coherence.trusts(number)

    def learn(self, inodes: Iterable[Inode], asked: Asked) -> None:
        """The daemon has told us of inodes."""
        coherence = self._coherence
        for inode in inodes:
            if not (coherence.exclusive or coherence.leases.seen(inode)):
                continue
            is_late = asked.forgotten != self.forgotten or not coherence.may_keep(inode.number, asked.changes)
            if is_late and self.cache.get(inode.number) is None:
                continue  # what is known of an inode has been asked for since: the newer counts
            if not self.cache.is_older(inode.number, asked.changes):
                self.cache.put(inode)

    def learn_changed(self, inodes: Iterable[Inode], asked: Asked) -> None:
        """The daemon has changed inodes, and tells of it.

        One that was changed here since, without this, is asked for when it is wanted.
        """
        inodes = tuple(inodes)
        for inode in inodes:
            if self.cache.is_older(inode.number, asked.changes):
                self.cache.drop(inode.number)
                self.forgotten += 1
        self.learn(inodes, asked)

    def confirm(self, inodes: Iterable[Inode], change: int) -> None:
        """The daemon has made a change that was made here before."""
        self.cache.confirm(inodes, change)

    def shown(self, inode: Inode) -> Inode:
        """An inode with its unstored bytes and times."""
        file = self._dirty.get(inode.number)
        return inode if file is None else _overlaid(inode, file)

    def drop(self, number: InodeNumber) -> None:
        """An inode is gone."""
        self.cache.drop(number)

    def forget_all(self) -> None:
        """Nothing that is known may be relied on."""
        self.cache.clear()
        self._told.clear()
        self._read_only.clear()
        self.cache.changes += 1  # answers to what was asked before are told from later ones
        self.forgotten += 1


def _overlaid(inode: Inode, file: DirtyFile) -> Inode:
    if file.mtime is None and not file.bytes:  # as after every first read
        return inode if file.atime is None else replace(inode, atime=file.atime)
    size = max(inode.size, file.end)
    mtime = inode.mtime if file.mtime is None else file.mtime  # as the daemon will have it, even if it goes back
    return replace(
        inode,
        size=size,
        allocated=min(inode.allocated + file.bytes, max(size, inode.allocated)),
        mtime=mtime,
        ctime=max(inode.ctime, 0 if file.mtime is None else file.mtime),
        atime=inode.atime if file.atime is None else file.atime,
    )
