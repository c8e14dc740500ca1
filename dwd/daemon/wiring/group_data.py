"""Wiring of what a group process does for backups, queries and key rotations (dwd.wire.admin.group_data)."""

import os
import secrets
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from io import FileIO
from typing import Final, TypeVar

import attrs
import msgspec
import trio

from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.wrapped_key import WrappedKey
from dwd.daemon.feature import Feature, Task
from dwd.daemon.peering import Peering
from dwd.daemon.store_copies import remove_copy, write_pinned
from dwd.daemon.volume_cuts import CutSource
from dwd.model.errors import BadRequest, BrickFault, DwError, NoSpace, Overloaded, StoreFailed, Unreachable
from dwd.model.ids import SegmentId, SessionId
from dwd.model.units import KIB
from dwd.partitions.core.cuts import served_digest
from dwd.servers.admin.server import ShowProgress, bind
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metastore.pinned_state import PinnedState
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.admin import group_data as commands
from dwd.wire.admin.protocol import Progress

_CUT_NAME: Final = "cut.db"  # next to the state store, and encrypted like it
_CUTS_MAX: Final = 8
_UNREAD_S_MAX: Final = 30.0
_PART_BYTES: Final = 960 * KIB  # fits in a reply
_HEARTBEAT_S: Final = 2.0

_Result = TypeVar("_Result")


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    peering: Peering,
    metadata: Metadata,
    garbage: GarbageCollector,
    compactor: Compactor,
    mounts: Mounts,
    cut_source: CutSource,
    take_checkpoints: Task,
) -> Feature:
    """Return the feature's commands and tasks."""
    remove_copy(data_dir.store.with_name(_CUT_NAME))
    cuts = _Cuts(data_dir, locations, cut_source)
    return Feature(
        commands=(
            bind(
                commands.GROUP_FLUSH,
                lambda request, show: with_heartbeats(partial(_flush, compactor, mounts, request), show),
            ),
            bind(commands.GROUP_CUT, lambda _, show: with_heartbeats(cuts.take, show)),
            bind(
                commands.GROUP_LINKS,
                lambda _, __: commands.LinksReport(certificates=peering.certificates_in_use()),
            ),
            bind(commands.GROUP_PIN, lambda _, __: cuts.pin()),
            bind(commands.GROUP_RENEW_PIN, lambda request, _: cuts.renew(request.id)),
            bind(commands.GROUP_RELEASE_PIN, lambda request, _: cuts.release(request.id)),
            bind(commands.GROUP_COPY_PIN, lambda request, show: with_heartbeats(partial(cuts.copy, request.id), show)),
            bind(commands.GROUP_READ_CUT, lambda request, _: cuts.read(request)),
            bind(commands.GROUP_SEGMENTS, lambda request, _: _segments(metadata, request)),
            bind(commands.GROUP_HOLD, lambda request, _: _hold(garbage, request)),
            bind(
                commands.GROUP_REWRAP,
                lambda request, show: with_heartbeats(partial(_rewrap, locations, take_checkpoints, request), show),
            ),
        ),
        tasks=(cuts.run,),
    )


async def with_heartbeats(work: Callable[[], Awaitable[_Result]], show: ShowProgress) -> _Result:
    """Report progress during long work, because the caller gives up on a silent command."""

    async def heartbeat() -> None:
        await trio.sleep(_HEARTBEAT_S)
        show(Progress(int(trio.current_time()), 0, "", ""))

    outcome: _Result | DwError
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_loop, "group-keepalive", heartbeat)
        try:
            outcome = await work()
        except DwError as failure:
            outcome = failure
        nursery.cancel_scope.cancel()
    if isinstance(outcome, DwError):
        raise outcome
    return outcome


async def _flush(compactor: Compactor, mounts: Mounts, request: commands.FlushRequest) -> commands.FlushReport:
    unresponsive = await mounts.flush()
    if request.pack:
        with suppress(NoSpace, BrickFault):  # it is then backed up inline
            await compactor.pack_inline()
    return commands.FlushReport(silent=tuple(unresponsive))


async def _segments(metadata: Metadata, request: commands.SegmentsRequest) -> commands.DataReport:
    await metadata.refresh()
    get = metadata.state.all_rows.get  # a frozen partition is hidden, but its records are current
    found = (
        get(keys.segment(SegmentId(segment))) or get(keys.garbage(SegmentId(segment))) for segment in request.segments
    )
    return commands.DataReport(parts=tuple(filter(None, found)))


async def _hold(garbage: GarbageCollector, request: commands.HoldRequest) -> commands.DataReport:
    try:
        opened, closed = SessionId(bytes.fromhex(request.opened)), SessionId(bytes.fromhex(request.closed))
    except ValueError as error:
        raise BadRequest(f"malformed session: {error}") from error
    await garbage.holds.replace(opened, closed)
    return commands.DataReport()


async def _rewrap(
    locations: BrickLocations, take_checkpoints: Task, request: commands.RewrapRequest
) -> commands.DataReport:
    try:
        wrapped = msgspec.json.decode(request.key, type=WrappedKey)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed key: {error}") from error
    await trio.to_thread.run_sync(locations.set_key, wrapped)
    await take_checkpoints()
    return commands.DataReport()


@attrs.define(eq=False)
class _Cuts:
    """The pins and copies that callers have yet to read. Copies are unlinked, so a crash leaves none behind."""

    _data_dir: DataDirectory
    _locations: BrickLocations
    _cut_source: CutSource
    _open: dict[int, tuple[FileIO, float]] = attrs.field(factory=dict, init=False)  # with the time of the last use
    _pins: dict[int, tuple[PinnedState, float]] = attrs.field(factory=dict, init=False)  # likewise
    _copying: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _added: Wakeup = attrs.field(factory=Wakeup, init=False)

    async def pin(self) -> commands.PinReport:
        if len(self._open) + len(self._pins) >= _CUTS_MAX:
            raise Overloaded(f"{_CUTS_MAX} copies of its metadata are being read; try again later")
        pinned, number = await self._cut_source.pin_state(), secrets.randbits(62)
        try:
            served = await trio.to_thread.run_sync(pinned.read, lambda store: served_digest(State(store).partitions))
        except BaseException:
            pinned.close()
            raise
        self._pins[number] = pinned, trio.current_time()
        self._added.set()
        return commands.PinReport(id=number, served=served)

    def _pop(self, number: int) -> PinnedState:
        if number not in self._pins:
            group = self._locations.identity.group
            raise Unreachable(f"the pinned state of group {group} has expired, or its process has restarted; try again")
        return self._pins.pop(number)[0]

    def renew(self, number: int) -> commands.DataReport:
        self._pins[number] = self._pop(number), trio.current_time()
        return commands.DataReport()

    def release(self, number: int) -> commands.DataReport:
        self._pop(number).close()
        return commands.DataReport()

    async def take(self) -> commands.CutReport:
        return await self.copy((await self.pin()).id)

    async def copy(self, pin: int) -> commands.CutReport:
        data_dir, path = self._data_dir, self._data_dir.store.with_name(_CUT_NAME)
        with closing(self._pop(pin)) as pinned:
            async with self._copying:
                try:
                    await trio.to_thread.run_sync(write_pinned, data_dir, pinned, path, "a backup or a query")
                    file = FileIO(path)
                except OSError as error:
                    raise StoreFailed(f"{path}: {error.strerror}") from error
                finally:
                    remove_copy(path)
        number = secrets.randbits(62)
        self._open[number] = file, trio.current_time()
        self._added.set()
        return commands.CutReport(id=number, length=os.fstat(file.fileno()).st_size)

    async def read(self, request: commands.ReadCutRequest) -> commands.DataReport:
        if request.id not in self._open or request.offset < 0:
            raise Unreachable("the copy of its metadata has expired, or its process has restarted; try again")
        file, _ = self._open.pop(request.id)
        try:
            part = await trio.to_thread.run_sync(os.pread, file.fileno(), _PART_BYTES, request.offset)
            if request.offset + len(part) < os.fstat(file.fileno()).st_size:
                self._open[request.id] = file, trio.current_time()
                self._added.set()
        except OSError as error:
            raise StoreFailed(f"cannot read the copy of its metadata: {error.strerror}") from error
        finally:
            if request.id not in self._open:
                file.close()
        return commands.DataReport(parts=(part,))

    async def run(self) -> None:
        try:
            await run_loop("group-cut-expiry", self._close_unread)
        finally:
            for number in list(self._pins):
                self.release(number)

    async def _close_unread(self) -> None:
        if not (self._open or self._pins):
            self._added.clear()
            await self._added.wait()
        await trio.sleep(_UNREAD_S_MAX)
        for number, (file, used) in list(self._open.items()):
            if trio.current_time() - used >= _UNREAD_S_MAX:
                del self._open[number]
                file.close()
        for number, (_, used) in list(self._pins.items()):
            if trio.current_time() - used >= _UNREAD_S_MAX:
                self.release(number)
