"""Wiring of one mount: the client, the engine, pyfuse3, and the nursery that owns every task.

Shutdown is the same after an unmount and after a signal: stop taking requests, flush all dirty data and make it
durable, close the session, and release the mount point. Before a reload, the worker leaves the session and the mount
point to its successor. A bug terminates the worker immediately, and the supervisor starts another (ADR 76).
"""

import gc
import importlib
import logging
import os
import socket
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.buffer_pool import GIVE_BACK_S, give_back_freed_memory
from dwd.model.errors import DwError
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber, SessionId
from dwd.model.limits import LABEL_CHARACTERS_MAX, WELCOME_PROBLEMS_MAX
from dwd.model.scope import Scope
from dwd.system.host.version import program_version
from dwd.system.runtime.background import run_periodic
from dwd.wire.messages import Goodbye, Welcome
from dwd.wire.remote_mount import remote_label
from dwfs.cache.coherence import Coherence
from dwfs.cache.leases import Leases
from dwfs.cache.references import References
from dwfs.client.autostart import EmbeddedDaemon
from dwfs.client.client import Client
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions, OpenedSnapshot, RemoteVolume
from dwfs.client.routing import RoutingClient
from dwfs.client.snapshot_clients import SnapshotClients
from dwfs.client.timeout_policy import HardMode
from dwfs.client.tracing import TRACER
from dwfs.client.waits import WaitRegistry, untimed_waits
from dwfs.config import SOCKET_NAME, MountOptions, VolumeOptions
from dwfs.diagnostics.scheduler_lag import SchedulerLagMonitor, scheduler_times
from dwfs.diagnostics.slow_ops import SLOW_OP_HISTORY
from dwfs.engine.assembly import Engine
from dwfs.engine.current_files import CurrentFiles
from dwfs.engine.handles import Handles
from dwfs.engine.journal_file import Header
from dwfs.engine.kernel_notify import NOTICES, drop_pages, feed_pages
from dwfs.engine.leases import boot_clock
from dwfs.engine.listener import Listener
from dwfs.engine.metrics_push import Reporter
from dwfs.engine.snapshot_files import SnapshotFiles
from dwfs.fuse.allocation_operations import AllocationOperations
from dwfs.fuse.cached_replies import CachedReplies
from dwfs.fuse.diagnostics_server import DiagnosticsServer
from dwfs.fuse.init_flags import HAS_SYNCFS, SYNCFS_WARNING, extended_offer
from dwfs.fuse.interrupts import Interrupter
from dwfs.fuse.lock_operations import LockOperations
from dwfs.fuse.node_ids import NodeIds
from dwfs.fuse.operations import Operations
from dwfs.fuse.pending_signals import gives_up
from dwfs.fuse.session import KernelSession
from dwfs.fuse.shim import ShimRequests
from dwfs.fuse.snapshot_access import MountedSnapshot, SnapshotAccess
from dwfs.fuse.snapshot_operations import SnapshotOperations
from dwfs.fuse.squashed_user import SquashedUser
from dwfs.fuse.takeover import Takeover
from dwfs.fuse.unanswered import record_requests
from dwfs.handover.channel import Term
from dwfs.handover.orders import Orders
from dwfs.handover.recorder import Recorder
from dwfs.handover.state import ONLY, MountRow, SharedState
from dwfs.mounts import KEPT_FOR_NEXT_MOUNT

_SESSION_BYTES: Final = 16
_READ_AHEAD_KB: Final = 4096
_LAST_FLUSH_S_MAX: Final = 300.0  # after this, unsent data is lost and the loss is logged
_UNCONFIRMED: Final = "the daemon did not confirm that the most recent changes are durable"

Ready: TypeAlias = Callable[[tuple[str, ...], bool], None]  # gets the warnings, and whether the volume is new

log = logging.getLogger("dwfs")


@attrs.frozen
class MountComponents:
    """The components that `run` starts and stops."""

    client: Client
    engine: Engine
    operations: Operations
    session: KernelSession
    interrupter: Interrupter
    recorder: Recorder
    reporter: Reporter
    diagnostics: DiagnosticsServer
    daemon: EmbeddedDaemon
    snapshots: SnapshotClients
    current: CurrentFiles
    client_options: ClientOptions
    state: SharedState
    term: Term
    orders: Orders


def preload(volume: VolumeOptions) -> None:
    """Do the slow imports of `run` while the previous worker still serves."""
    program_version()
    if volume.remote is not None:
        importlib.import_module("dwfs.client.remote")


def build(mountpoint: Path, volume: VolumeOptions, options: MountOptions, term: Term) -> MountComponents:
    """Create the components of a mount and connect them."""
    poller = FdPoller()
    listener = Listener(Coherence(Leases(boot_clock)), References(), drop_pages)
    TRACER.own_rate = options.trace_rate
    daemon = EmbeddedDaemon(volume, options)
    if term.reason:
        daemon.welcomed()
    state = SharedState(term.shared_memory("state"))
    client_options = _client_options(mountpoint, volume, options, daemon, term, state)
    if (mount := state.mount.get(ONLY)) is not None:
        opened = OpenedSnapshot(mount.snapshot)
        client_options = attrs.evolve(
            client_options, session=mount.session, label=mount.label, volume=mount.volume, opened=opened
        )
    own_options = attrs.evolve(client_options, numbering=state, retries_first=term.is_resumed and not term.is_trial)
    client, snapshots = RoutingClient(own_options, listener, poller), SnapshotClients(client_options)
    waits = WaitRegistry(client.silence)
    engine = Engine(client, listener, options, waits, feed_pages)
    nodes, recorder = NodeIds(engine, state), Recorder(engine, state)
    current = CurrentFiles(client_options)
    access = SnapshotAccess(options.subdir, current.use if options.snapshot else lambda: nullcontext(engine.namespace))
    snapshot_files = SnapshotFiles(client, snapshots, engine.auditor, engine.kernel.directories)
    snapshot_operations = SnapshotOperations(
        snapshot_files, access, options.snapdir_name if options.snapdir else None, state
    )
    operations = Operations(engine, nodes, snapshot_operations, recorder)
    shim = ShimRequests()
    if options.snapshot is None:
        shim.answer_from(CachedReplies(engine, nodes, options.snapdir_name))
    else:  # the reply to a lookup depends on the caller
        operations.mounted_snapshot = MountedSnapshot(access, client, engine, state)
    shim.register("syncfs", lambda _request, _arguments: operations.syncfs())
    LockOperations(engine.locks).register(shim)
    AllocationOperations(engine.allocation, engine.auditor).register(shim)
    snapshot_operations.register(shim)
    reporter = Reporter(
        client,
        engine.dirty,
        operations.traffic,
        engine.lost_and_found,
        journal=engine.local_journal,
        ranges=engine.native.ranges,
    )
    interrupter = _interrupter(client, waits, engine.handles)
    diagnostics = DiagnosticsServer(
        os.fsencode(volume.data), client, engine.names, engine.coherence, reporter, interrupter, lambda: engine.root
    )
    return MountComponents(
        client,
        engine,
        operations,
        KernelSession(mountpoint, term, operations, shim, poller),
        interrupter,
        recorder,
        reporter,
        diagnostics,
        daemon,
        snapshots,
        current,
        client_options,
        state,
        term,
        Orders(term.channel),
    )


def _client_options(
    mountpoint: Path,
    volume: VolumeOptions,
    options: MountOptions,
    daemon: EmbeddedDaemon,
    term: Term,
    state: SharedState,
) -> ClientOptions:
    label, remote = shown_name(os.fsencode(mountpoint)), None
    if volume.remote is not None:
        from dwfs.client.remote import RemoteDialer  # noqa: PLC0415  # loads the cryptography library

        label = remote_label(shown_name(os.fsencode(socket.gethostname())), label)
        current = attrs.evolve(volume.remote, token=state.token.get(ONLY) or volume.remote.token)
        dialer = RemoteDialer(current, has_connected=bool(term.reason), on_new_token=partial(state.token.put, ONLY))
        remote = RemoteVolume(
            volume.source, dialer.dial, dialer.dial_node, identities=dialer, upload_targets=dialer.upload_targets
        )
    return ClientOptions(
        path=volume.data / SOCKET_NAME,
        session=SessionId(os.urandom(_SESSION_BYTES)),
        label=label[:LABEL_CHARACTERS_MAX],
        timeout=options.timeout,
        start_daemon=daemon.start,
        welcomed=daemon.welcomed,
        snapshot=options.snapshot,
        remote=remote,
        hard=HardMode() if options.hard else None,
    )


def _interrupter(client: Client, waits: WaitRegistry, handles: Handles) -> Interrupter:
    """Create the interrupter. It polls twice a second, so it also measures scheduler lag."""
    SLOW_OP_HISTORY.handles = handles
    lag_monitor = SchedulerLagMonitor(SLOW_OP_HISTORY, lambda: client.daemon, scheduler_times)
    return Interrupter((client.waits, waits.waits, untimed_waits), handles, gives_up, lag_monitor.record_tick)


async def run(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready: Ready | None, term: Term
) -> str | None:
    """Mount or take over, and serve for one term. `ready` is called once the mount is serving.

    Returns None if the mount is released to another worker. Otherwise all dirty data is flushed, and the result
    describes any data loss that was not reported to any application, or is empty.

    Raises:
        DwError: the file system cannot be mounted or taken over.
    """
    components = build(mountpoint, volume, options, term)
    gc.freeze()  # existing objects are long-lived: exclude them from garbage collection
    loss: str | None = _UNCONFIRMED
    async with trio.open_nursery() as nursery:
        problems = await (_take_over if term.is_resumed else _mount)(mountpoint, volume, options, components, nursery)
        if problems is not None:
            announce = partial(ready, problems, components.daemon.has_created) if ready else lambda: None
            is_released = await _serve(mountpoint, components, announce, nursery)
            await components.current.close()
            loss = None if is_released else await _finish(components)
        await NOTICES.end()
        if loss is None:
            await components.engine.local_journal.detach()
            await components.engine.disk.close()
        else:
            components.session.unmount()
        nursery.cancel_scope.cancel()
    if loss is None:
        components.recorder.release()
        components.session.leave()
    return loss


async def _mount(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, components: MountComponents, nursery: trio.Nursery
) -> tuple[str, ...]:
    """Connect and mount. Return the warnings."""
    engine, identity = components.engine, components.client_options
    welcome, options = await _connect(mountpoint, volume, options, components, nursery, root=None)
    await engine.local_journal.replay(nursery)
    problems = (*welcome.problems, *engine.local_journal.problems[:WELCOME_PROBLEMS_MAX])
    if options.cache_dir is not None:  # before mounting, so the cache file is never on this mount
        problems += await nursery.start(engine.disk.run, options.cache_dir, welcome.volume, identity.label)
    await nursery.start(components.orders.run)
    record_requests(components.term.shared_memory("requests"))
    components.session.mount(volume.source, options)
    init = components.session.init
    mount = MountRow(identity.session, identity.label, welcome.volume, engine.root, identity.opened.id, init)
    if components.term.reason:
        mount = replace(mount, restarts=1, restarted_at=boot_clock())
    components.state.mount.put(ONLY, mount)
    return problems + _kernel_warnings(init, options)


async def _take_over(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, components: MountComponents, nursery: trio.Nursery
) -> tuple[str, ...] | None:
    """Connect and continue the previous term. Return None if the mount ends before the daemon is reached."""
    engine, term = components.engine, components.term
    await nursery.start(components.orders.run)
    takeover = Takeover(term, components.state, engine, record_requests(term.shared_memory("requests")))
    unapplied: Collection[InodeNumber] | None = None
    async with takeover.while_connecting(components.client, options, components.orders.stop):
        _, options = await _connect(mountpoint, volume, options, components, nursery, takeover.mount.root)
        unapplied = await engine.local_journal.replay(nursery)
    if unapplied is None:
        return None
    components.session.adopt(volume.source, options, await takeover.finish(components.operations, unapplied, nursery))
    if options.cache_dir is not None:
        nursery.start_soon(_reopen_disk_cache, engine, options.cache_dir, mountpoint, takeover.mount)
    return ()


async def _reopen_disk_cache(engine: Engine, directory: Path, mountpoint: Path, mount: MountRow) -> None:
    if (await trio.Path(directory).resolve()).is_relative_to(mountpoint):
        engine.disk.forbid(f"the disk cache is disabled, because the mount hides {directory} from its new worker")
        log.warning("%s", engine.disk.problem)
    await engine.disk.run(directory, mount.volume, mount.label)


async def _connect(
    mountpoint: Path,
    volume: VolumeOptions,
    options: MountOptions,
    components: MountComponents,
    nursery: trio.Nursery,
    root: InodeNumber | None,
) -> tuple[Welcome, MountOptions]:
    """Connect to the daemon and start the background tasks. The token's scope may restrict the options."""
    welcome: Welcome = await nursery.start(components.client.run)
    if welcome.scope is not None:
        options = _confine(components, options, welcome.scope)
    _open_journal(mountpoint, volume, options, components, welcome)
    await components.engine.start(nursery, root)
    origins = components.operations.origins
    origins.volume, origins.snapshot = welcome.volume, options.snapshot or ""
    components.snapshots.nursery = components.current.nursery = nursery
    nursery.start_soon(components.engine.sync.run)
    nursery.start_soon(components.engine.auditor.run)
    nursery.start_soon(components.interrupter.run)
    nursery.start_soon(components.recorder.run)
    nursery.start_soon(components.reporter.run)
    nursery.start_soon(components.reporter.run_spans)
    nursery.start_soon(run_periodic, "heap-trim", GIVE_BACK_S, give_back_freed_memory)
    return welcome, options


def _open_journal(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, components: MountComponents, welcome: Welcome
) -> None:
    journal, identity, term = components.engine.local_journal, components.client_options, components.term
    source = os.fsencode(volume.source)
    header = Header(welcome.volume, identity.session, welcome.scope, options.subdir, source, identity.label)
    journal.recorder.syncs_closes = volume.remote is not None
    if term.is_resumed:
        journal.inherit(header, term.descriptors.get("journal"))
        return
    journal.open(header, mountpoint)
    if journal.descriptor is not None:
        term.descriptors["journal"] = journal.descriptor
        term.keep("journal", journal.descriptor)


def _confine(components: MountComponents, options: MountOptions, scope: Scope) -> MountOptions:
    """Make the mount stay within its token's scope, and return the options to mount with."""
    components.engine.confine(scope)
    components.operations.snapshots.access.confine(scope)
    if scope.squash:
        components.operations.squashed = SquashedUser(scope.user, components.engine.namespace)
    return attrs.evolve(options, read_only=options.read_only or scope.read_only)


def _kernel_warnings(init: bytes, options: MountOptions) -> tuple[str, ...]:
    """Log and return the limits of this kernel that can cost a user data."""
    if options.read_only or extended_offer(init) & HAS_SYNCFS:
        return ()
    log.warning(SYNCFS_WARNING)
    return (SYNCFS_WARNING,)


async def _serve(mountpoint: Path, components: MountComponents, ready: Callable[[], None], tasks: trio.Nursery) -> bool:
    """Answer the kernel, and return whether the mount was released to another worker."""
    engine, hard, mount = components.engine, components.client_options.hard, components.state.mount.rows()[ONLY]
    components.reporter.restarts, components.reporter.restarted_at = mount.restarts, mount.restarted_at
    components.session.attach(engine, hard, tasks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_announce, mountpoint, components, ready)
        is_released = await components.session.serve(engine, components.client, hard, components.orders)
        nursery.cancel_scope.cancel()
    return is_released


async def _announce(mountpoint: Path, components: MountComponents, ready: Callable[[], None]) -> None:
    term, can_resume = components.term, components.session.can_resume
    await components.operations.initialized.wait()
    term.channel.call(
        {"type": "serving", "device": term.device, "can_resume": can_resume, "version": program_version()}
    )
    if not term.is_resumed:
        await trio.to_thread.run_sync(_raise_read_ahead, term.device)
        log.info("mounted at %s", mountpoint)
    ready()
    await components.diagnostics.run(term.device)


def _raise_read_ahead(device: str) -> None:
    """Raise the kernel's read-ahead from its default of 128 KiB. Only root may do so."""
    try:
        Path(f"/sys/class/bdi/{device}/read_ahead_kb").write_text(f"{_READ_AHEAD_KB}\n", encoding="ascii")
    except OSError as error:
        log.info("cannot raise kernel read-ahead: %s", error)


async def _finish(components: MountComponents) -> str:
    """Flush dirty data, make it durable and close the session. Returns the same value as `run`."""
    engine, is_durable = components.engine, False
    async with engine.local_journal.limiting_last_flush(_LAST_FLUSH_S_MAX):
        try:
            await engine.appender.send_all_held()
            await engine.flusher.drain()
            await engine.lost_and_found.store_all()
            await engine.sync.finish()
            is_durable, is_needed = True, not engine.local_journal.remove()
            await engine.disk.close()
            await components.reporter.push_metrics()
            await components.reporter.push_spans()
            if not is_needed:  # the session has the journal's marks
                await components.client.call(Goodbye())
        except DwError as error:
            log.warning("the daemon did not confirm the end of the session: %s", error)
    return _describe_loss(engine, is_durable=is_durable)


def _describe_loss(engine: Engine, *, is_durable: bool) -> str:
    if (kept := engine.local_journal.keep()) is not None and not engine.handles.failed_while_closed:
        return f"its most recent changes may be only in {shown_name(bytes(kept))}, {KEPT_FOR_NEXT_MOUNT}"
    if not is_durable:
        log.error("the most recent writes may not be durable")
    if engine.dirty.unstored_bytes and kept is None:
        log.error("%d bytes could not be sent to the daemon and are lost", engine.dirty.unstored_bytes)
    if lost := len(engine.handles.failed_while_closed) if kept else engine.flusher.lost_files():
        return f"data written to {lost} of its files could not be stored and is lost"
    return "" if is_durable else _UNCONFIRMED
