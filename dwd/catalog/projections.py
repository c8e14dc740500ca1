"""The current projection of a node: when it is built, reused and released."""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import attrs
import trio

from dwd.catalog.core import limits
from dwd.catalog.core.messages import Advanced, Built
from dwd.model.errors import DwError
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.storage.metadata.read_views import ShowProgress
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.admin.protocol import Progress

_PROGRESS_S: Final = 0.25


class ProjectionFile(Protocol):
    """The storage of a projection, which lasts as long as it is referenced."""

    descriptor: int

    def seal(self) -> int:
        """Forbid changes, and return the size."""


@attrs.frozen
class Summary:
    """What is remembered about a projection, even after its release."""

    built: Built
    as_of: int  # in seconds since 1970
    began: float  # on trio's clock
    ended: float
    size: int

    @property
    def age_s(self) -> float:
        """The time since its data was current."""
        return round(trio.current_time() - self.began, 1)


@attrs.frozen
class Projection:
    """A complete projection."""

    file: ProjectionFile
    summary: Summary
    has_segments: bool


@attrs.define(eq=False)
class _Build:
    done: trio.Event = attrs.field(factory=trio.Event)
    progress: Progress = attrs.field(factory=lambda: Progress(0, 0, "inodes", "copying the metadata"))
    outcome: Projection | DwError | None = None
    with_segments: bool = False

    def advance(self, message: Advanced) -> None:
        self.progress = Progress(message.done, message.total, "inodes", "building the tables")


@attrs.define(eq=False)
class Projections:
    """One build runs at a time, and completes even if its callers leave."""

    _build: Callable[[Callable[[Advanced], None], bool], Awaitable[tuple[ProjectionFile, Built]]]
    _clock: WallClock
    current: Projection | None = None
    latest: Summary | None = None
    failure: str = ""  # the error code of the latest build; its message may name files
    builds: int = 0
    _running: _Build | None = None
    _next: _Build | None = None
    _wanted: Wakeup = attrs.field(factory=Wakeup)

    @property
    def is_building(self) -> bool:
        """Whether a build is in progress."""
        return self._running is not None

    async def get(self, show: ShowProgress, *, fresh: bool, with_segments: bool = False) -> Projection:
        """Return a recent projection or, with `fresh`, one that is begun after this call. Raises DwError."""
        is_recent = self.current and trio.current_time() - self.current.summary.ended < limits.REUSE_S
        if not fresh and is_recent and self.current and (self.current.has_segments or not with_segments):
            return self.current
        build = None if fresh else self._running
        if build is None or (with_segments and not build.with_segments):
            build = self._next = self._next or _Build()
            build.with_segments |= with_segments
            self._wanted.set()
        while build.outcome is None:
            show((self._running or build).progress)
            with trio.move_on_after(_PROGRESS_S):
                await build.done.wait()
        if isinstance(build.outcome, DwError):
            raise type(build.outcome)(*build.outcome.args)
        return build.outcome

    async def run(self) -> None:
        """Build projections on demand, until cancelled."""
        await run_loop("sql-projection", self._build_when_wanted)

    async def _build_when_wanted(self) -> None:
        is_wanted = await self._wanted.wait(limits.KEEP_S)
        self.current = None  # first, so that two need not fit in memory
        if not is_wanted:
            await self._wanted.wait()
        await self._build_next()

    async def _build_next(self) -> None:
        build = self._running = self._next or _Build()
        self._next = None
        as_of, began = self._clock.now_ns() // NS_PER_S, trio.current_time()
        try:
            file, built = await self._build(build.advance, build.with_segments)
        except DwError as error:
            build.outcome, self.failure = type(error)(*error.args), error.code  # its traceback would keep the file
        else:
            self.latest, self.failure = Summary(built, as_of, began, trio.current_time(), file.seal()), ""
            build.outcome = self.current = Projection(file, self.latest, build.with_segments)
            self.builds += 1
        self._running = None
        build.done.set()
