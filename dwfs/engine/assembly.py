"""Construction of the engine, for a mount or for tests that run without a kernel."""

from typing import TypedDict

import attrs
import trio

from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.names import NameCache
from dwfs.cache.references import References
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.client import Client
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.allocation import Allocation
from dwfs.engine.directories import Directories
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.files import Files
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.leases import LeaseManager
from dwfs.engine.listener import Listener
from dwfs.engine.metadata_writeback import MetadataWriteback
from dwfs.engine.namespace import Namespace
from dwfs.engine.orphans import Orphans
from dwfs.engine.page_cache_fill import PageCacheFiller, PageCacheStore
from dwfs.engine.read_path import ReadPath
from dwfs.engine.unnamed_files import UnnamedFiles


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
    disk: DiskCache  # the caller runs it if a cache directory is configured
    allocation: Allocation
    unnamed: UnnamedFiles

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the engine's background tasks."""
        await nursery.start(self.flusher.run)
        for part in (self.feeder, self.orphans, self.listener, self.leasing):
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
    )
    directories = Directories(**common, names=names, ahead=ahead, files=files, references=references, handles=handles)
    leasing = LeaseManager(
        **common, options=options, names=names, foresight=foresight, flusher=flusher, directories=directories
    )
    listener.introduce(client, orphans, flusher, feeder, ahead, leasing)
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
    )
    allocation = Allocation(**common, foresight=foresight, flusher=flusher, feeder=feeder, handles=handles, files=files)
    unnamed = UnnamedFiles(**common, references=references, orphans=orphans)
    known = (coherence, references, names, handles, dirty, inodes)
    return Engine(
        *known, flusher, feeder, orphans, listener, leasing, directories, files, namespace, disk, allocation, unnamed
    )
