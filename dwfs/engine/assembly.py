"""Construction of the engine, for a mount or for tests that run without a kernel."""

import math
from collections.abc import Sequence
from functools import partial
from typing import TypedDict

import trio

from dwd.model.errors import BadConfig
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.scope import Scope
from dwd.system.host.procfs import lineage
from dwd.wire.messages import Goodbye
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.journal import Journal
from dwfs.cache.names import NameCache
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.client import Client
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.actors import Actors
from dwfs.engine.allocation import Allocation
from dwfs.engine.appends import Appender
from dwfs.engine.auditor import Auditor
from dwfs.engine.directories import Directories
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.files import Files
from dwfs.engine.first_use import FirstUse
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import FileHandle, Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.journal_gate import JournalGate
from dwfs.engine.journal_recorder import JournalRecorder
from dwfs.engine.journal_recovery import RecoveryServices
from dwfs.engine.journal_sender import JournalSender
from dwfs.engine.kernel_cache import KernelCache
from dwfs.engine.leases import LeaseManager
from dwfs.engine.listener import Listener
from dwfs.engine.local_journal import LocalJournal
from dwfs.engine.locks import FileLocks
from dwfs.engine.lost_and_found import LostAndFound
from dwfs.engine.lost_locks import LostLocks
from dwfs.engine.metadata_writeback import MetadataWriteback
from dwfs.engine.namespace import Namespace
from dwfs.engine.native_reads import NativeReads
from dwfs.engine.orphans import Orphans
from dwfs.engine.page_cache import PageCache
from dwfs.engine.page_cache_fill import PageCacheFiller, PageCacheStore
from dwfs.engine.quotas import Quotas
from dwfs.engine.read_path import ReadPath
from dwfs.engine.replay import Replay
from dwfs.engine.shared_directories import SharedDirectories
from dwfs.engine.space_grant import SpaceGrant
from dwfs.engine.subdirectory import find_root
from dwfs.engine.sync import MountSync
from dwfs.engine.unnamed_files import UnnamedFiles
from dwfs.engine.upload_areas import UploadAreas
from dwfs.engine.warmup import Warmer
from dwfs.engine.write_fences import WriteFences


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
        waits: WaitRegistry,
        feed_pages: PageCacheStore,
    ) -> None:
        self.listener, self.coherence, self.references = listener, listener.coherence, listener.references
        self._client, self._subdir = client, options.subdir
        self.root = ROOT  # the root directory of the mount, once started
        self.names, self.handles, self.dirty = NameCache(), Handles(), WriteBuffer()
        self.journal = Journal(self.dirty, self.handles.expose)
        self._gate = JournalGate(client, self.journal)
        client.order_after(self._gate)
        self._recorder = JournalRecorder(client, self.journal, self._gate, self.dirty)
        self.inodes = Inodes(client, self.coherence, self.dirty)
        self.fences = WriteFences(client, read_only=options.read_only)
        self._speculative = SpeculativeState(self.inodes.cache, self.names)
        self.kernel = KernelCache(self.coherence, self.inodes.cache, self.names, self.references)
        common = _Common(client=client, coherence=self.coherence, inodes=self.inodes)
        self._add_caches(common, options, waits, feed_pages)
        self._add_file_operations(common, options, waits)
        self._add_namespace_operations(common, options)
        client.announcer = self.auditor = Auditor(
            client=client,
            names=self.names,
            handles=self.handles,
            references=self.references,
            disk=self.disk,
            watch=self.coherence.watch,
            drop_pages=listener.drop_pages,
        )
        self.actors = Actors(self.coherence)
        self.upload_areas = UploadAreas(client, self.namespace)
        self._add_journal_services(client, options)
        listener.introduce(
            (
                client,
                self.orphans,
                self.flusher,
                self.feeder,
                self.writeback,
                self.leasing,
                self.locks,
                self.fences,
                self.kernel,
            )
        )

    def confine(self, scope: Scope) -> None:
        """Stay within the scope of the mount's token. Call this before `start`."""
        self.root = self.lost_and_found.root = scope.root
        if scope.squash:
            self.lost_and_found.owner = (scope.user.uid, scope.user.gid)
        if scope.read_only:
            self.files.updates_atime = False

    async def start(self, nursery: trio.Nursery, root: InodeNumber | None = None) -> None:
        """Start the engine's background tasks, except those of `sync`, `disk`, `native` and `auditor`.

        `root` is the directory that an earlier worker has mounted.

        Raises:
            BadConfig: the `subdir` option names no directory. The session has then been closed.
        """
        await nursery.start(self.flusher.run)
        await nursery.start(self._sender.run, self._replay)
        nursery.start_soon(self.lost_and_found.run)
        nursery.start_soon(self.fences.run, self._writers, self._send_changes)
        for part in (self.feeder, self.orphans, self.listener, self.leasing, self.appender, self.pages, self.locks):
            nursery.start_soon(part.run)
        if self._subdir or self.root != ROOT:
            try:
                root = root or await find_root(self.namespace, self._subdir or b"", self.root)
                self.root = self.directories.root = self.kernel.root = root
            except BadConfig:
                await self._client.call(Goodbye())
                raise

    def is_saved(self, number: InodeNumber) -> bool:
        """Return whether all that was written to a file would outlive this process."""
        file = self.dirty.get(number)
        return (file is None or file.is_saved_or_logged) and number not in self.appender.unstored

    def _unchecked_until(self, handle: FileHandle) -> float:
        return -math.inf if self.files.needs_read_handler(handle) else self.auditor.authorized_until(handle)

    def _writers(self) -> list[InodeNumber]:
        """Return the files that are open for writing, and the directories of those that have no name yet."""
        files = filter(self.handles.is_open_for_writing, self.references.open_numbers())
        return [self.unnamed.directory_of(number) or number for number in files]

    async def _send_changes(self) -> None:
        await self.leasing.until_replayed()
        await self.appender.send_all_held()
        await self.flusher.send_closed()
        await self.flusher.send_journal(self._client)

    async def _drop_attributes(self, numbers: Sequence[InodeNumber]) -> None:
        if self.root != ROOT:  # the kernel knows the mount's root as inode 1
            numbers = [ROOT if number == self.root else number for number in numbers]
        await self.listener.drop_attributes(numbers)

    def _add_caches(
        self, common: _Common, options: MountOptions, waits: WaitRegistry, store_pages: PageCacheStore
    ) -> None:
        client, dirty, handles = common["client"], self.dirty, self.handles
        grant = SpaceGrant(client, self.coherence, dirty, read_only=options.read_only)
        self.flusher = Flusher(
            client=client,
            dirty=dirty,
            journal=self.journal,
            grant=grant,
            inodes=self.inodes,
            handles=handles,
            waits=waits,
            options=options,
        )
        self.disk = DiskCache(client, self.flusher.on_disk, options.cache_size)
        self.warmer = Warmer(client, self.inodes, dirty, self.flusher, self.disk)
        self.orphans = Orphans(client, self.coherence, self.references, dirty, self.inodes, self.flusher)
        self.feeder = PageCacheFiller(**common, dirty=dirty, handles=handles, disk=self.disk, feed_pages=store_pages)
        self.pages = PageCache(
            coherence=self.coherence, inodes=self.inodes, handles=handles, drop_pages=self.listener.drop_pages
        )
        self.native = NativeReads(
            **common,
            handles=handles,
            disk=self.disk,
            pages=self.pages,
            filler=self.feeder,
            unchecked_until=self._unchecked_until,
            is_enabled=not options.strict_atime,
        )
        self.writeback = MetadataWriteback(
            **common,
            options=options,
            journal=self.journal,
            recorder=self._recorder,
            speculative=self._speculative,
            dirty=dirty,
            flusher=self.flusher,
            handles=handles,
            waits=waits,
        )

    def _add_file_operations(self, common: _Common, options: MountOptions, waits: WaitRegistry) -> None:
        client, dirty, flusher, filler, handles = common["client"], self.dirty, self.flusher, self.feeder, self.handles
        self.appender = Appender(**common, dirty=dirty, flusher=flusher, handles=handles)
        self.quotas = Quotas(client, self.inodes, dirty, flusher, self.references)
        self.sync = MountSync(client, flusher, self.appender, handles, waits)
        self.locks = FileLocks(
            client=client,
            coherence=self.coherence,
            dirty=dirty,
            flusher=flusher,
            appender=self.appender,
            writeback=self.writeback,
            pages=self.pages,
            handles=handles,
            lost=LostLocks(handles, lineage),
            waits=waits,
        )
        self.files = Files(
            **common,
            fences=self.fences,
            options=options,
            dirty=dirty,
            journal=self.journal,
            recorder=self._recorder,
            flusher=flusher,
            filler=filler,
            read_path=ReadPath(
                **common, blocks=flusher.blocks, disk=self.disk, native=self.native, filler=filler, waits=waits
            ),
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
            speculative=self._speculative,
            flusher=flusher,
            filler=filler,
            handles=handles,
            files=self.files,
            pages=self.pages,
            quotas=self.quotas,
            drop_attributes=self._drop_attributes,
        )

    def _add_journal_services(self, client: Client, options: MountOptions) -> None:
        self.lost_and_found = LostAndFound(client, self.handles, self._recorder, self.writeback.forget)
        self.flusher.on_skipped = partial(self.lost_and_found.keep, (), reason="the files were removed or sealed")
        self._sender = JournalSender(
            client=client,
            coherence=self.coherence,
            journal=self.journal,
            gate=self._gate,
            recorder=self._recorder,
            inodes=self.inodes,
            flusher=self.flusher,
            on_outcome=self.writeback.on_outcome,
            timeout=options.timeout,
        )
        self._replay = Replay(
            client=client,
            coherence=self.coherence,
            journal=self.journal,
            gate=self._gate,
            flusher=self.flusher,
            writeback=self.writeback,
            leasing=self.leasing,
            locks=self.locks,
            handles=self.handles,
            lost_and_found=self.lost_and_found,
        )
        self.local_journal = LocalJournal(
            recorder=self._recorder,
            services=RecoveryServices(client=client, journal=self.journal, replay=self._replay, orphans=self.orphans),
            options=options,
            coherence=self.coherence,
            handles=self.handles,
            dirty=self.dirty,
            leasing=self.leasing,
            lost_and_found=self.lost_and_found,
            writeback=self.writeback,
        )

    def _add_namespace_operations(self, common: _Common, options: MountOptions) -> None:
        names, references, handles = self.names, self.references, self.handles
        self.unnamed = UnnamedFiles(**common, references=references, orphans=self.orphans)
        self.leasing = LeaseManager(
            **common,
            options=options,
            names=names,
            speculative=self._speculative,
            flusher=self.flusher,
            read_names=lambda number, limit: self.directories.read_names(number, limit),  # noqa: PLW0108  # set below
            locks=self.locks,
            kernel=self.kernel,
        )
        first_use = FirstUse(**common, names=names, leasing=self.leasing)
        self.directories = Directories(
            **common,
            names=names,
            writeback=self.writeback,
            files=self.files,
            references=references,
            handles=handles,
            first_use=first_use,
        )
        self.shared = SharedDirectories(**common, names=names, leasing=self.leasing, writeback=self.writeback)
        self.namespace = Namespace(
            **common,
            options=options,
            names=names,
            speculative=self._speculative,
            writeback=self.writeback,
            dirty=self.dirty,
            flusher=self.flusher,
            orphans=self.orphans,
            references=references,
            handles=handles,
            files=self.files,
            directories=self.directories,
            shared=self.shared,
            fences=self.fences,
            first_use=first_use,
            sync=self.sync,
            quotas=self.quotas,
        )
