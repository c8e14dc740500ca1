"""Wiring of what a group process does for backups, queries and key rotations (dwd.wire.admin.group_data)."""

import os
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from io import FileIO
from typing import Final, TypeVar

import attrs
import msgspec
import trio

from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.wrapped_key import WrappedKey
from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.store_copies import remove_copy, write_copy
from dwd.gateways.admin.server import ShowProgress, serve_verb
from dwd.model.errors import BadRequest, BrickFault, DwError, NoSpace, Overloaded, StoreFailed, Unreachable
from dwd.model.ids import SegmentId, SessionId
from dwd.model.units import KIB
from dwd.statemachine.schema import keys
from dwd.wire.admin import group_data as verbs
from dwd.wire.admin.protocol import Progress

_CUT_NAME: Final = "cut.db"  # next to the state store, and encrypted like it
_CUTS_MAX: Final = 8
_UNREAD_S_MAX: Final = 30.0
_PART_BYTES: Final = 960 * KIB  # fits in a reply
_BEAT_S: Final = 2.0

_Result = TypeVar("_Result")


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands and tasks."""
    remove_copy(context.folder.store.with_name(_CUT_NAME))
    cuts = _Cuts(context)
    return Feature(
        commands=(
            serve_verb(verbs.GROUP_FLUSH, lambda one, show: _with_beats(partial(_flush, context, one), show)),
            serve_verb(verbs.GROUP_CUT, lambda _, show: _with_beats(cuts.take, show)),
            serve_verb(verbs.GROUP_READ_CUT, lambda one, _: cuts.read(one)),
            serve_verb(verbs.GROUP_SEGMENTS, lambda one, _: _segments(context, one)),
            serve_verb(verbs.GROUP_HOLD, lambda one, _: _hold(context, one)),
            serve_verb(verbs.GROUP_REWRAP, lambda one, show: _with_beats(partial(_rewrap, context, one), show)),
        ),
        tasks=(cuts.run,),
    )


async def _with_beats(work: Callable[[], Awaitable[_Result]], show: ShowProgress) -> _Result:
    """Report progress during long work, because the caller gives up on a silent command."""

    async def beat() -> None:
        while True:
            await trio.sleep(_BEAT_S)
            show(Progress(int(trio.current_time()), 0, "", ""))

    outcome: _Result | DwError
    async with trio.open_nursery() as nursery:
        nursery.start_soon(beat)
        try:
            outcome = await work()
        except DwError as failure:
            outcome = failure
        nursery.cancel_scope.cancel()
    if isinstance(outcome, DwError):
        raise outcome
    return outcome


async def _flush(context: FeatureContext, request: verbs.FlushRequest) -> verbs.FlushReport:
    silent = await context.files.mounts.flush()
    if request.pack:
        with suppress(NoSpace, BrickFault):  # it is then backed up inline
            await context.compactor.pack_inline()
    return verbs.FlushReport(silent=tuple(silent))


async def _segments(context: FeatureContext, request: verbs.SegmentsRequest) -> verbs.DataReport:
    await context.metadata.refresh()
    get = context.metadata.state.all_rows.get  # a frozen partition is hidden, but its records are current
    found = (get(keys.segment(SegmentId(one))) or get(keys.garbage(SegmentId(one))) for one in request.segments)
    return verbs.DataReport(parts=tuple(filter(None, found)))


async def _hold(context: FeatureContext, request: verbs.HoldRequest) -> verbs.DataReport:
    try:
        opened, closed = SessionId(bytes.fromhex(request.opened)), SessionId(bytes.fromhex(request.closed))
    except ValueError as error:
        raise BadRequest(f"malformed session: {error}") from error
    await context.garbage.holds.replace(opened, closed)
    return verbs.DataReport()


async def _rewrap(context: FeatureContext, request: verbs.RewrapRequest) -> verbs.DataReport:
    try:
        wrapped = msgspec.json.decode(request.key, type=WrappedKey)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed key: {error}") from error
    await trio.to_thread.run_sync(context.places.set_key, wrapped)
    for take in context.checkpointers:
        await take()
    return verbs.DataReport()


@attrs.define(eq=False)
class _Cuts:
    """The copies that callers have yet to read. They are unlinked, so a crash leaves none behind."""

    _context: FeatureContext
    _open: dict[int, tuple[FileIO, float]] = attrs.field(factory=dict, init=False)  # with the time of the last use
    _copying: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _added: trio.Event = attrs.field(factory=trio.Event, init=False)

    async def take(self) -> verbs.CutReport:
        context, path = self._context, self._context.folder.store.with_name(_CUT_NAME)
        async with self._copying:
            if len(self._open) >= _CUTS_MAX:
                raise Overloaded(f"{_CUTS_MAX} copies of its metadata are being read; try again later")
            await context.metadata.refresh()
            await context.consensus.flush()
            await context.metadata.barrier()
            try:
                await trio.to_thread.run_sync(write_copy, context.folder, path, "a backup or a query")
                file = FileIO(path)
            except OSError as error:
                raise StoreFailed(f"{path}: {error.strerror}") from error
            finally:
                remove_copy(path)
        number = secrets.randbits(62)
        self._open[number] = file, trio.current_time()
        self._added.set()
        return verbs.CutReport(id=number, length=os.fstat(file.fileno()).st_size)

    async def read(self, request: verbs.ReadCutRequest) -> verbs.DataReport:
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
        return verbs.DataReport(parts=(part,))

    async def run(self) -> None:
        while True:
            if not self._open:
                self._added = trio.Event()
                await self._added.wait()
            await trio.sleep(_UNREAD_S_MAX)
            for number, (file, used) in list(self._open.items()):
                if trio.current_time() - used >= _UNREAD_S_MAX:
                    del self._open[number]
                    file.close()
