"""One mount, put together: the client, the engine, pyfuse3, and one nursery that owns every task.

Ends in order, whether the kernel unmounts or a signal comes: no more requests, everything dirty sent
and made durable, the session closed, the mount point free. A bug ends the process as it stands, and leaves
the mount point dead (ENOTCONN): programs that go on must not find the folder beneath instead.
"""

import gc
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import pyfuse3
import trio

from dwd.codec.memory import GIVE_BACK_S, give_back_freed_memory
from dwd.model.errors import DwError, Fault
from dwd.model.ids import SessionId
from dwd.model.limits import LABEL_CHARACTERS_MAX
from dwd.model.shown import shown_name
from dwd.wire.messages import Barrier, Goodbye, Welcome
from dwfs import polling, unmasking
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import Dirty
from dwfs.cache.foresight import Foresight
from dwfs.cache.names import NameCache
from dwfs.cache.references import References
from dwfs.client import Client
from dwfs.config import SOCKET_NAME, MountOptions, VolumeOptions
from dwfs.connecting import ClientOptions
from dwfs.embedded import EmbeddedDaemon
from dwfs.engine.ahead import Ahead
from dwfs.engine.directories import Directories
from dwfs.engine.feeding import Feeder
from dwfs.engine.files import Files
from dwfs.engine.flusher import Flusher
from dwfs.engine.inodes import Inodes
from dwfs.engine.listener import Listener
from dwfs.engine.namespace import Namespace
from dwfs.engine.orphans import Orphans
from dwfs.handles import Handles
from dwfs.heirs import given_up
from dwfs.interrupting import Interrupter
from dwfs.kernel import NOTICES, drop_pages, feed_pages
from dwfs.lately import LATELY
from dwfs.lateness import Lateness, turns_of
from dwfs.look_server import LookServer
from dwfs.mounts import device_of_mount
from dwfs.operations import Operations
from dwfs.patience import Patience
from dwfs.reporting import Reporter
from dwfs.requesters import gives_up
from dwfs.tracing import TRACER
from dwfs.unmasking import InitRelay
from dwfs.watch import Watch

_SESSION_BYTES: Final = 16
_READ_AHEAD_KB: Final = 4096
_LAST_FLUSH_S_MAX: Final = 300.0  # then what is unsent is lost, and the log says so

log = logging.getLogger(__name__)


@attrs.frozen
class Engine:
    """The parts that app.run() starts and stops."""

    client: Client
    dirty: Dirty
    flusher: Flusher
    feeder: Feeder
    orphans: Orphans
    listener: Listener
    operations: Operations
    interrupter: Interrupter
    watch: Watch
    reporter: Reporter
    looks: LookServer


def build(mountpoint: Path, volume: VolumeOptions, options: MountOptions) -> Engine:
    """Introduce the parts to each other."""
    coherence, references, names, handles, dirty = Coherence(), References(), NameCache(), Handles(), Dirty()
    watch = Watch()
    listener = Listener(coherence, references, drop_pages)
    TRACER.own_rate = options.trace_rate
    client = Client(_client_options(mountpoint, volume, options), listener, watch)
    patience = Patience(client.silence)
    inodes = Inodes(client, coherence, dirty)
    flusher = Flusher(client, dirty, inodes, handles, patience)
    orphans = Orphans(client, references, dirty, inodes, flusher.blocks)
    feeder = Feeder(client, coherence, inodes, dirty, handles, feed_pages)
    foresight = Foresight(inodes.cache, names)
    ahead = Ahead(
        client=client,
        options=options,
        coherence=coherence,
        inodes=inodes,
        foresight=foresight,
        flusher=flusher,
        handles=handles,
        patience=patience,
    )
    listener.introduce(client, orphans, flusher, feeder, ahead)
    directories = Directories(
        client=client,
        coherence=coherence,
        inodes=inodes,
        names=names,
        ahead=ahead,
        references=references,
        handles=handles,
    )
    files = Files(
        client=client,
        options=options,
        coherence=coherence,
        inodes=inodes,
        dirty=dirty,
        flusher=flusher,
        feeder=feeder,
        orphans=orphans,
        references=references,
        handles=handles,
    )
    namespace = Namespace(
        client=client,
        options=options,
        coherence=coherence,
        inodes=inodes,
        names=names,
        foresight=foresight,
        ahead=ahead,
        dirty=dirty,
        flusher=flusher,
        orphans=orphans,
        references=references,
        files=files,
        directories=directories,
    )
    operations = Operations(namespace, files, directories, orphans, coherence)
    reporter = Reporter(client, dirty, operations.traffic)
    interrupter = _interrupter(client, patience, handles, mountpoint)
    looks = LookServer(os.fsencode(volume.data), client, names, coherence, reporter, interrupter)
    return Engine(client, dirty, flusher, feeder, orphans, listener, operations, interrupter, watch, reporter, looks)


def _client_options(mountpoint: Path, volume: VolumeOptions, options: MountOptions) -> ClientOptions:
    return ClientOptions(
        path=volume.data / SOCKET_NAME,
        session=SessionId(os.urandom(_SESSION_BYTES)),
        label=shown_name(os.fsencode(mountpoint))[:LABEL_CHARACTERS_MAX],
        timeout=options.timeout,
        start_daemon=EmbeddedDaemon(volume).start,
    )


def _interrupter(client: Client, patience: Patience, handles: Handles, mountpoint: Path) -> Interrupter:
    """It looks twice a second, so it also knows when this process comes late."""
    LATELY.handles = handles
    lateness = Lateness(LATELY, lambda: client.daemon, turns_of)
    heirs = partial(given_up, mountpoint=mountpoint)
    return Interrupter(
        (client.waits, patience.waits), handles, gives_up, lateness.came, heirs, lambda: client.silence.answers
    )


async def run(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready: Callable[[tuple[str, ...]], None]
) -> str:
    """Mount, serve until unmounted or told to stop, and leave nothing unsent. `ready` hears what is wrong with it.

    Returns what was lost and nobody has heard of, as a sentence; empty: nothing.

    Raises:
        DwError: it cannot be mounted.
    """
    engine = build(mountpoint, volume, options)
    gc.freeze()  # what is there by now stays: the collector need not look at all of it time and again
    async with trio.open_nursery() as nursery:
        welcome: Welcome = await nursery.start(engine.client.run)
        await nursery.start(engine.flusher.run)
        nursery.start_soon(engine.feeder.run)
        nursery.start_soon(engine.orphans.run)
        nursery.start_soon(engine.listener.run)
        nursery.start_soon(engine.interrupter.run)
        nursery.start_soon(engine.reporter.run)
        nursery.start_soon(engine.reporter.run_spans)
        nursery.start_soon(_give_back_memory)
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            relay = _mount(mountpoint, volume, options, engine)
            await _serve(mountpoint, engine, partial(ready, welcome.problems), signals)
        if relay is not None:
            relay.end()  # told to stop before INIT came to libfuse
        loss = await _finish(engine)
        pyfuse3.close(unmount=True)
        nursery.cancel_scope.cancel()
    return loss


def _mount(mountpoint: Path, volume: VolumeOptions, options: MountOptions, engine: Engine) -> InitRelay | None:
    try:
        pyfuse3.init(engine.operations, str(mountpoint), options.for_fuse(volume.data))
    except RuntimeError as error:
        raise Fault(f"the kernel did not mount {mountpoint}: {error}; the log has what fusermount3 said") from error
    return unmasking.install(polling.install(engine.watch))


async def _serve(mountpoint: Path, engine: Engine, ready: Callable[[], None], signals: AsyncIterator[int]) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stop_at_signal, signals)
        nursery.start_soon(_announce, mountpoint, engine, ready)
        await pyfuse3.main()
        nursery.cancel_scope.cancel()


async def _stop_at_signal(signals: AsyncIterator[int]) -> None:
    """At the first one, also if it came while the kernel was mounting."""
    number = await anext(signals)
    log.info("stopping: %s", signal.Signals(number).name)
    await NOTICES.end()
    pyfuse3.terminate()


async def _give_back_memory() -> None:
    while True:
        await trio.sleep(GIVE_BACK_S)
        give_back_freed_memory()


async def _announce(mountpoint: Path, engine: Engine, ready: Callable[[], None]) -> None:
    await engine.operations.initialized.wait()
    device = await trio.to_thread.run_sync(device_of_mount, mountpoint)
    await trio.to_thread.run_sync(_raise_read_ahead, device)
    log.info("mounted at %s", mountpoint)
    ready()
    await engine.looks.run(device)


def _raise_read_ahead(device: str) -> None:
    """The kernel asks for 128 KiB at a time unless told otherwise; only root may tell."""
    try:
        Path(f"/sys/class/bdi/{device}/read_ahead_kb").write_text(f"{_READ_AHEAD_KB}\n", encoding="ascii")
    except OSError as error:
        log.info("read-ahead stays as it is: %s", error)


async def _finish(engine: Engine) -> str:
    """No request comes any more: send what is dirty, make it durable, say goodbye. Returns as run() does."""
    is_durable = False
    with trio.move_on_after(_LAST_FLUSH_S_MAX):
        try:
            await engine.flusher.drain()
            await engine.client.call(Barrier())
            is_durable = True
            await engine.reporter.tell()
            await engine.reporter.tell_spans()
            await engine.client.call(Goodbye())
        except DwError as error:
            log.error("the last of the data may not be durable: %s", error)  # noqa: TRY400  a Fault needs no traceback
    if engine.dirty.unstored_bytes:
        log.error("%d bytes could not be sent to the daemon and are lost", engine.dirty.unstored_bytes)
    if lost := engine.flusher.lost_files():
        return f"what was written to {lost} of its files could not be stored, and is lost"
    return "" if is_durable else "its daemon did not confirm that the last changes are safe"
