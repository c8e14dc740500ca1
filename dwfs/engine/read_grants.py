"""The grants by which native threads answer the kernel's reads of a handle, without Python (ADR 77).

A grant lasts about a second, and is extended while it is used. It is withdrawn at once when dwfs.cache.change_watch
reports the file. A read that fails or is slow returns to the mount's ordinary handler.
"""

import errno
import math
import os
from collections.abc import Callable
from typing import Final, NamedTuple

import attrs
import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import InodeNumber
from dwd.system.native._native import KernelReads
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.place_readers import STALL_S
from dwfs.cache.change_watch import ChangeWatch
from dwfs.cache.native_policy import STREAM_BYTES_MIN, WINDOW_BYTES, Usage
from dwfs.client.mapped_ranges import MappedRanges
from dwfs.engine.file_maps import FileMaps, MappedFile

_TICK_S: Final = 0.05
_GRANTS_MAX: Final = 1024  # further handles are served by Python
_WINDOWS_AHEAD: Final = 3  # of a stream; enough for a tick at 3 GB/s
_READ_AHEAD_S: Final = 30.0  # for which a handle that needs the mount's read-ahead gets no grant
_FAILING_S: Final = 10.0  # for which a file has no maps after most of its reads have failed
_FAILURES_MIN: Final = 16


class GrantRules(NamedTuple):
    """What the engine decides and records."""

    clock: Callable[[], float]  # CLOCK_BOOTTIME
    until: Callable[[int], float]  # until when a handle's reads need no check
    on_reads: Callable[[int, FileMaps, MappedFile, Usage], None]  # takes the thread that opened the handle
    on_returned: Callable[[FileMaps | None, int], None]  # takes the maps of the grant, if it remains, and an errno


@attrs.define(eq=False)
class _Grant:
    opener: int
    maps: FileMaps
    file: MappedFile
    until: float = -math.inf
    sample: Usage = attrs.Factory(Usage)
    failures: int = 0  # during the sample


class ReadGrants:
    """The grants on one connection to the kernel. `repeat` hands a request to the ordinary handler."""

    def __init__(
        self, ranges: MappedRanges, watch: ChangeWatch, rules: GrantRules, device: int, repeat: Callable[[bytes], None]
    ) -> None:
        self._ranges, self._watch, self._rules, self._repeat = ranges, watch, rules, repeat
        self._wakeup = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.kernel: Final = KernelReads(ranges.reader, device, self._wakeup)
        self._grants: dict[int, _Grant] = {}
        self._handles: dict[InodeNumber, set[int]] = {}
        self._refused_until: BoundedMap[int, float] = BoundedMap(_GRANTS_MAX)
        self._next_tick = -math.inf
        watch.on_change = self._withdraw_file

    async def run(self) -> None:
        """Follow the native threads until cancelled."""
        await run_loop("native-reads", self._follow)

    def close(self) -> None:
        """Withdraw all grants. No native thread replies afterward."""
        self._watch.all_changed()
        self.kernel.stop()
        os.close(self._wakeup)

    def grant(self, fh: int, opener: int, maps: FileMaps, file: MappedFile) -> bool:
        """Grant or extend the reads of the current version of a clean, trusted file. Return whether it may be."""
        now, until, number = self._rules.clock(), self._rules.until(fh), file.inode.number
        if until <= now or now < max(file.paused_until, self._refused_until.get(fh, now)):
            return False
        if any(self._grants[other].file is not file for other in self._handles.get(number, ())):
            self._withdraw_file(number)
        if fh not in self._grants:
            if len(self._grants) >= _GRANTS_MAX:
                os.eventfd_write(self._wakeup, 1)  # the tick withdraws those that have expired
                return False
            self._grants[fh] = _Grant(opener, maps, file)
            self._handles.setdefault(number, set()).add(fh)
            self._watch.watched[number] = file.inode
            self._extend(fh, until)
            for index in file.windows:
                self._install(fh, index)
        self._extend(fh, until)
        return True

    def window_changed(self, file: MappedFile, index: int) -> None:
        """Install or remove the map of a window."""
        for fh in self._handles.get(file.inode.number, ()):
            if self._grants[fh].file is file:
                self._install(fh, index)

    def withdraw(self, fh: int) -> None:
        """End a handle's grant, if it has one."""
        if fh in self._grants:
            self._collect(fh)
            self.kernel.withdraw(fh)
            number = self._grants.pop(fh).file.inode.number
            self._handles[number].remove(fh)
            if not self._handles[number]:
                del self._handles[number], self._watch.watched[number]

    def _withdraw_file(self, number: InodeNumber) -> None:
        for fh in list(self._handles[number]):
            self.withdraw(fh)

    def _extend(self, fh: int, until: float) -> None:
        self._grants[fh].until = until
        self.kernel.grant(fh, self._grants[fh].file.inode.size, until)

    def _install(self, fh: int, index: int) -> None:
        window = self._grants[fh].file.windows[index]
        if window.map is None:
            self.kernel.set_window(fh, index)
        else:
            self.kernel.set_window(fh, index, window.map.places, window.until)

    def _collect(self, fh: int) -> tuple[Usage, list[int]]:
        grant, (counters, windows) = self._grants[fh], self.kernel.collect(fh)
        usage = Usage(*counters)
        grant.sample = grant.sample.plus(usage)
        if usage.reads:
            self._rules.on_reads(grant.opener, grant.maps, grant.file, usage)
        return usage, windows

    async def _follow(self) -> None:
        with trio.move_on_at(self._next_tick):
            await trio.lowlevel.wait_readable(self._wakeup)
            os.eventfd_read(self._wakeup)
        for request, fh, offset, error in self.kernel.take_back(STALL_S):
            self._repeat(request)
            grant = self._grants.get(fh)
            self._rules.on_returned(None if grant is None else grant.maps, error)
            if grant is not None and error != errno.ESTALE:
                grant.failures += 1
                grant.maps.failed(grant.file, offset // WINDOW_BYTES, error)
        if self._next_tick == math.inf or trio.current_time() >= self._next_tick:
            self._next_tick = math.inf if self.kernel.rest() else trio.current_time() + _TICK_S
            if self._grants:
                self._ranges.review()
            for fh in list(self._grants):
                self._tick(fh)
            self._ranges.report()

    def _tick(self, fh: int) -> None:
        grant, now = self._grants[fh], self._rules.clock()
        usage, windows = self._collect(fh)
        if grant.failures >= max(_FAILURES_MIN, grant.sample.reads):
            grant.maps.pause(grant.file, _FAILING_S)
        elif grant.sample.is_sample and grant.sample.needs_read_ahead:
            self._refused_until[fh] = now + _READ_AHEAD_S
        elif windows or now < grant.until:
            if grant.sample.is_sample:
                grant.sample, grant.failures = Usage(), 0
            if windows:
                self._extend(fh, self._rules.until(fh))
            is_stream = 2 * usage.regular_reads > usage.reads and usage.bytes >= usage.reads * STREAM_BYTES_MIN
            for index in sorted({used + ahead for used in windows for ahead in range(1 + is_stream * _WINDOWS_AHEAD)}):
                grant.maps.want(grant.file, index)
            return
        self.withdraw(fh)
