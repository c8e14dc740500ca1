"""Construction of the engine, for a mount or for tests that run without a kernel."""

from typing import TypedDict

import attrs
import trio

from dwd.host.procfs import lineage
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.names import NameCache
from dwfs.cache.references import References
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.client import Client
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.appends import Appender
from dwfs.engine.directories import Directories
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.files import Files
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.leases import LeaseManager
from dwfs.engine.listener import Listener
from dwfs.engine.locks import FileLocks
from dwfs.engine.lost_locks import LostLocks
from dwfs.engine.metadata_writeback import MetadataWriteback
from dwfs.engine.namespace import Namespace
from dwfs.engine.orphans import Orphans
from dwfs.engine.page_cache import PageCache
from dwfs.engine.page_cache_fill import PageCacheFiller, PageCacheStore
from dwfs.engine.read_path import ReadPath
from dwfs.engine.sync import MountSync


@attrs.frozen
class Engine:
    """The components of the engine."""

    coherence: Coherence
    references: References
    names: NameCache
    handles: Handles
    dirty: WriteBuffer
    inodes: Inodes
    flusher: Flusher
    feeder: PageCacheFiller
    orphans: Orphans
    listener: Listener
    leasing: LeaseManager
    directories: Directories
    files: Files
    namespace: Namespace
    appender: Appender
    pages: PageCache
    locks: FileLocks
    sync: MountSync  # the caller runs it
    disk: DiskCache  # the caller runs it if a cache directory is configured

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the engine's background tasks."""
        await nursery.start(self.flusher.run)
        for part in (self.feeder, self.orphans, self.listener, self.leasing, self.appender, self.pages, self.locks):
            nursery.start_soon(part.run)


class _Common(TypedDict):
    client: Client
    coherence: Coherence
    inodes: Inodes


def assemble(
    client: Client, listener: Listener, options: MountOptions, patience: WaitRegistry, feed_pages: PageCacheStore
) -> Engine:
    """Create the engine's components and connect them to the existing client and listener."""
    coherence, references = listener.coherence, listener.references
    names, handles, dirty = NameCache(), Handles(), WriteBuffer()
    inodes = Inodes(client, coherence, dirty)
    flusher = Flusher(client, dirty, inodes, handles, patience, options)
    disk = DiskCache(client, flusher.on_disk)
    orphans = Orphans(client, coherence, references, dirty, inodes, flusher.blocks)
    foresight = SpeculativeState(inodes.cache, names)
    common = _Common(client=client, coherence=coherence, inodes=inodes)
    feeder = PageCacheFiller(**common, dirty=dirty, handles=handles, disk=disk, feed_pages=feed_pages)
    ahead = MetadataWriteback(
        **common, options=options, foresight=foresight, dirty=dirty, flusher=flusher, handles=handles, patience=patience
    )
    appender = Appender(**common, dirty=dirty, flusher=flusher, handles=handles)
    pages = PageCache(**common, handles=handles, drop_pages=listener.drop_pages, store_pages=feed_pages)
    locks = FileLocks(
        client=client,
        coherence=coherence,
        dirty=dirty,
        flusher=flusher,
        appender=appender,
        ahead=ahead,
        pages=pages,
        handles=handles,
        lost=LostLocks(handles, lineage),
        patience=patience,
    )
    sync = MountSync(client, flusher, appender, handles, patience)
    files = Files(
        **common,
        options=options,
        dirty=dirty,
        flusher=flusher,
        feeder=feeder,
        reading=ReadPath(**common, blocks=flusher.blocks, disk=disk, feeder=feeder, patience=patience),
        orphans=orphans,
        references=references,
        handles=handles,
        appender=appender,
        pages=pages,
        lost=locks.lost,
        sync=sync,
    )
    directories = Directories(**common, names=names, ahead=ahead, files=files, references=references, handles=handles)
    leasing = LeaseManager(
        **common,
        options=options,
        names=names,
        foresight=foresight,
        flusher=flusher,
        directories=directories,
        locks=locks,
    )
    listener.introduce((client, orphans, flusher, feeder, ahead, leasing, locks))
    namespace = Namespace(
        **common,
        options=options,
        names=names,
        foresight=foresight,
        ahead=ahead,
        dirty=dirty,
        flusher=flusher,
        orphans=orphans,
        references=references,
        handles=handles,
        files=files,
        directories=directories,
        sync=sync,
    )
    known = (coherence, references, names, handles, dirty, inodes)
    return Engine(
        *known, flusher, feeder, orphans, listener, leasing, directories, files, namespace, appender, pages, locks, sync,
        disk,
    )  # fmt: skip
