"""Construction of the engine, for a mount or for tests that run without a kernel."""

from collections.abc import Sequence
from typing import TypedDict

import trio

from dwd.host.procfs import lineage
from dwd.model.errors import BadConfig
from dwd.model.ids import ROOT, InodeNumber
from dwd.wire.messages import Goodbye
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.names import NameCache
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.client import Client
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.allocation import Allocation
from dwfs.engine.appends import Appender
from dwfs.engine.directories import Directories
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.files import Files
from dwfs.engine.first_use import FirstUse
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.kernel_cache import KernelCache
from dwfs.engine.leases import LeaseManager
from dwfs.engine.listener import Listener
from dwfs.engine.locks import FileLocks
from dwfs.engine.lost_locks import LostLocks
from dwfs.engine.metadata_writeback import MetadataWriteback
from dwfs.engine.namespace import Namespace
from dwfs.engine.orphans import Orphans
from dwfs.engine.page_cache import PageCache
from dwfs.engine.page_cache_fill import PageCacheFiller, PageCacheStore
from dwfs.engine.quotas import Quotas
from dwfs.engine.read_path import ReadPath
from dwfs.engine.subdirectory import find_root
from dwfs.engine.sync import MountSync
from dwfs.engine.unnamed_files import UnnamedFiles


class _Common(TypedDict):
    client: Client
    coherence: Coherence
    inodes: Inodes


class Engine:
    """The components of the engine, connected to an existing client and listener."""

    def __init__(
        self,
        client: Client,
        listener: Listener,
        options: MountOptions,
        patience: WaitRegistry,
        feed_pages: PageCacheStore,
    ) -> None:
        self.listener, self.coherence, self.references = listener, listener.coherence, listener.references
        self._client, self._subdir = client, options.subdir
        self.root = ROOT  # the root directory of the mount, once started
        self.names, self.handles, self.dirty = NameCache(), Handles(), WriteBuffer()
        self.inodes = Inodes(client, self.coherence, self.dirty)
        self._foresight = SpeculativeState(self.inodes.cache, self.names)
        self.kernel = KernelCache(self.coherence, self.inodes.cache, self.names, self.references)
        common = _Common(client=client, coherence=self.coherence, inodes=self.inodes)
        self._add_caches(common, options, patience, feed_pages)
        self._add_file_operations(common, options, patience)
        self._add_namespace_operations(common, options)
        listener.introduce(
            (client, self.orphans, self.flusher, self.feeder, self._ahead, self.leasing, self.locks, self.kernel)
        )

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the engine's background tasks, except those of `sync` and `disk`, which the caller runs.

        Raises:
            BadConfig: the `subdir` option names no directory. The session has then been closed.
        """
        await nursery.start(self.flusher.run)
        for part in (self.feeder, self.orphans, self.listener, self.leasing, self.appender, self.pages, self.locks):
            nursery.start_soon(part.run)
        if self._subdir:
            try:
                self.root = self.directories.root = self.kernel.root = await find_root(self.namespace, self._subdir)
            except BadConfig:
                await self._client.call(Goodbye())
                raise

    async def _drop_attributes(self, numbers: Sequence[InodeNumber]) -> None:
        if self.root != ROOT:  # the kernel knows the mount's root as inode 1
            numbers = [ROOT if number == self.root else number for number in numbers]
        await self.listener.drop_attributes(numbers)

    def _add_caches(self, common: _Common, options: MountOptions, patience: WaitRegistry, feed: PageCacheStore) -> None:
        client, dirty, handles = common["client"], self.dirty, self.handles
        self.flusher = Flusher(client, dirty, self.inodes, handles, patience, options)
        self.disk = DiskCache(client, self.flusher.on_disk)
        self.orphans = Orphans(client, self.coherence, self.references, dirty, self.inodes, self.flusher.blocks)
        self.feeder = PageCacheFiller(**common, dirty=dirty, handles=handles, disk=self.disk, feed_pages=feed)
        self.pages = PageCache(**common, handles=handles, drop_pages=self.listener.drop_pages, store_pages=feed)
        self._ahead = MetadataWriteback(
            **common,
            options=options,
            foresight=self._foresight,
            dirty=dirty,
            flusher=self.flusher,
            handles=handles,
            patience=patience,
        )

    def _add_file_operations(self, common: _Common, options: MountOptions, patience: WaitRegistry) -> None:
        client, dirty, flusher, feeder, handles = common["client"], self.dirty, self.flusher, self.feeder, self.handles
        self.appender = Appender(**common, dirty=dirty, flusher=flusher, handles=handles)
        self.quotas = Quotas(client, self.inodes, dirty, flusher, self.references)
        self.sync = MountSync(client, flusher, self.appender, handles, patience)
        self.locks = FileLocks(
            client=client,
            coherence=self.coherence,
            dirty=dirty,
            flusher=flusher,
            appender=self.appender,
            ahead=self._ahead,
            pages=self.pages,
            handles=handles,
            lost=LostLocks(handles, lineage),
            patience=patience,
        )
        self.files = Files(
            **common,
            options=options,
            dirty=dirty,
            flusher=flusher,
            feeder=feeder,
            reading=ReadPath(**common, blocks=flusher.blocks, disk=self.disk, feeder=feeder, patience=patience),
            orphans=self.orphans,
            references=self.references,
            handles=handles,
            appender=self.appender,
            pages=self.pages,
            lost=self.locks.lost,
            drop_attributes=self._drop_attributes,
            sync=self.sync,
            quotas=self.quotas,
        )
        self.allocation = Allocation(
            **common,
            foresight=self._foresight,
            flusher=flusher,
            feeder=feeder,
            handles=handles,
            files=self.files,
            pages=self.pages,
            quotas=self.quotas,
            drop_attributes=self._drop_attributes,
        )

    def _add_namespace_operations(self, common: _Common, options: MountOptions) -> None:
        names, references, handles = self.names, self.references, self.handles
        self.unnamed = UnnamedFiles(**common, references=references, orphans=self.orphans)
        self.leasing = LeaseManager(
            **common,
            options=options,
            names=names,
            foresight=self._foresight,
            flusher=self.flusher,
            read_names=lambda number, limit: self.directories.read_names(number, limit),  # noqa: PLW0108  # set below
            locks=self.locks,
            kernel=self.kernel,
        )
        first_use = FirstUse(**common, names=names, leasing=self.leasing)
        self.directories = Directories(
            **common,
            names=names,
            ahead=self._ahead,
            files=self.files,
            references=references,
            handles=handles,
            first_use=first_use,
        )
        self.namespace = Namespace(
            **common,
            options=options,
            names=names,
            foresight=self._foresight,
            ahead=self._ahead,
            dirty=self.dirty,
            flusher=self.flusher,
            orphans=self.orphans,
            references=references,
            handles=handles,
            files=self.files,
            directories=self.directories,
            first_use=first_use,
            sync=self.sync,
            quotas=self.quotas,
        )
