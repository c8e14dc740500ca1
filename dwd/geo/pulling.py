"""What a region does next to have the outbox of another: rows in order, bytes side by side, logged in order again.

Rules: the cursor is what our state says (RegionRecord.applied), and nothing else counts. So whatever is lost, doubled
or late, and wherever a crash comes, at worst something is fetched twice; nothing is logged twice or out of order, and
no command before its bytes are here. What is on its way is bounded, in rows and in bytes. Times are seconds.

Where somebody waits for us, several questions wait there, so that a change leaves at once (ADR 26). They are of one
stream: each is answered with what follows the answer before. If one fails, another stream begins. Likewise while much
is left to come (ADR 28).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Final, TypeAlias

import attrs

from dwd.model.ids import LogIndex
from dwd.model.units import MIB
from dwd.namespace.commands import Shipped, StoreData

ROWS_MAX: Final = 4096  # wait: no more is asked for while so many are not logged
ASKS_MAX: Final = 16  # wait: questions under way at once, whatever the other side allows
ASKS_BEHIND: Final = 4  # of these while much is left: so many full answers fill 50 MiB a second over 80 ms
FETCHES_MAX: Final = 32  # wait: segments on their way at once
FETCH_BYTES_MAX: Final = 32 * MIB  # wait: of these
LOG_ROWS_MAX: Final = 512  # of one command; the next takes the rest
LOG_BYTES_MAX: Final = 1 * MIB  # likewise: a command must fit in an append of the log
REST_S_MIN: Final = 0.1  # after the first failure; twice as long after each that follows
REST_S_MAX: Final = 5.0
_ROW_BYTES: Final = 256  # counted for each command, and for each range or inline piece


@attrs.frozen
class Ask:
    """Ask for rows behind `after`: the answer comes when there are some."""

    after: LogIndex
    stream: int = 0  # how many there were before


@attrs.frozen
class Page:
    """An answer: all that follows `after`, up to `upto`."""

    after: LogIndex
    entries: Sequence[Shipped]
    upto: LogIndex


@attrs.frozen
class Fetch:
    """Have the bytes of a command here, durably."""

    entry: Shipped


@attrs.frozen
class Log:
    """Log these, whose bytes are here."""

    after: LogIndex
    entries: tuple[Shipped, ...]
    upto: LogIndex  # where the cursor is then


Effect: TypeAlias = Ask | Fetch | Log


class _Bytes(Enum):
    """Where the bytes of a command are; one without any has them here."""

    THERE = auto()
    COMING = auto()
    HERE = auto()


@attrs.define(eq=False)
class _Row:
    upto: LogIndex
    entry: Shipped | None  # None: there is none up to here
    bytes: _Bytes = _Bytes.HERE

    @property
    def size(self) -> int:
        """Of its bytes."""
        return 0 if self.entry is None else bytes_of(self.entry)


class Pull:
    """One other region, from one look at our state on until that says something unexpected."""

    def __init__(self, cursor: LogIndex, *, without_bytes: bool = False, until: LogIndex | None = None) -> None:
        """`without_bytes`: only commands are wanted, by a witness.

        `until`: a whole sync brings all up to there but the changes of active-active realms; only these are wanted.
        """
        self.until = until
        self.cursor = cursor
        self._without_bytes = without_bytes
        self.is_over = False  # begin another, from what the state says
        self.rest_s = 0.0  # to be waited before anything else is begun: something failed
        self._rows: deque[_Row] = deque()
        self._asked: list[Ask] = []
        self._early: dict[LogIndex, Page] = {}  # answers that have overtaken another, by where they begin
        self._stream = 0
        self._window = 1
        self._logging = False
        self._failures = 0

    @property
    def unlogged(self) -> Iterator[Shipped]:
        """What has come, and is not in our state yet."""
        return (row.entry for row in self._rows if row.entry is not None)

    @property
    def last(self) -> LogIndex:
        """How far it has come without a gap."""
        return self._rows[-1].upto if self._rows else self.cursor

    def awaits(self, ask: Ask) -> bool:
        """Whether the answer to a question counts."""
        return ask in self._asked

    def next(self, waits: Callable[[Shipped], bool] = lambda _: False) -> list[Effect]:
        """What is to be begun now. Each is answered, once, by one of the methods below.

        `waits`: whether something of a third region has to be here before a command.
        """
        if self.is_over or self.rest_s:
            return []
        effects: list[Effect] = [*self._fetches()]
        rows = () if self._logging else tuple(_at_once(_ready(self._rows, waits)))
        if rows and rows[-1].upto > self.cursor:
            self._logging = True
            entries = tuple(row.entry for row in rows if row.entry is not None)
            effects.append(Log(self.cursor, entries, rows[-1].upto))
        if len(self._rows) < ROWS_MAX and self.last != self.until:
            asks = [Ask(self.last, self._stream)] * (self._window - len(self._asked) - len(self._early))
            self._asked += asks
            effects += asks
        return effects

    def _fetches(self) -> Iterator[Fetch]:
        coming = [row.size for row in self._rows if row.bytes is _Bytes.COMING]
        count, total = len(coming), sum(coming)
        for row in self._rows:
            if row.entry is None or row.bytes is not _Bytes.THERE:
                continue
            if count >= FETCHES_MAX or (count and total + row.size > FETCH_BYTES_MAX):
                return
            row.bytes, count, total = _Bytes.COMING, count + 1, total + row.size
            yield Fetch(row.entry)

    def fed(self, ask: Ask, page: Page, window: int = 1) -> None:
        """An answer, and how many questions may wait there; one to what is not asked for is passed over."""
        if not self.awaits(ask):
            return
        self._asked.remove(ask)
        self._window, self._failures = max(1, min(window, ASKS_MAX)), 0
        if page.after <= self.last:
            self._take(page)
        elif page.upto > page.after:
            self._early[page.after] = page
        while self._early and min(self._early) <= self.last:
            self._take(self._early.pop(min(self._early)))
        if self._early and not self._asked:  # what lies between will not come
            self._begin_stream()

    def _begin_stream(self) -> None:
        self._asked, self._early, self._stream, self._window = [], {}, self._stream + 1, 1

    def _take(self, page: Page) -> None:
        last, upto = self.last, page.upto
        entries = [entry for entry in page.entries if entry.index > last]
        if self.until is not None:
            upto = self.until if upto == page.after else min(upto, self.until)
            entries = [entry for entry in entries if entry.meant is not None and entry.index <= upto]
        for entry in entries:
            is_there = bytes_of(entry) and not self._without_bytes
            self._rows.append(_Row(entry.index, entry, _Bytes.THERE if is_there else _Bytes.HERE))
        if upto > self.last:
            self._rows.append(_Row(upto, None))

    def fetched(self, index: LogIndex) -> None:
        """The bytes of a command are here."""
        row = self._coming(index)
        if row is not None:
            row.bytes, self._failures = _Bytes.HERE, 0

    def _coming(self, index: LogIndex) -> _Row | None:
        return next((row for row in self._rows if row.upto == index and row.bytes is _Bytes.COMING), None)

    def logged(self, upto: LogIndex, cursor: LogIndex) -> None:
        """What was to be logged is, or is void, or was refused: our state is at `cursor` now."""
        self._logging = False
        if cursor != upto:  # another leader was quicker, or somebody began a whole sync
            self.is_over = True
            return
        while self._rows and self._rows[0].upto <= cursor:
            self._rows.popleft()
        self.cursor = cursor
        self.is_over |= cursor == self.until

    def failed(self, effect: Ask | Fetch) -> None:
        """It could not be done: it is tried again after a rest, which is longer each time."""
        if isinstance(effect, Ask):
            if not self.awaits(effect):
                return
            self._begin_stream()
        else:
            row = self._coming(effect.entry.index)
            if row is not None:
                row.bytes = _Bytes.THERE
        if not self.rest_s:  # what else was on its way fails with it, and is one failure
            self.rest_s = min(REST_S_MIN * 2**self._failures, REST_S_MAX)
            self._failures = min(self._failures + 1, 16)

    def rested(self) -> None:
        """`rest_s` is over."""
        self.rest_s = 0.0


def bytes_of(entry: Shipped) -> int:
    """Of the segment that a command names; 0: none."""
    operation = entry.operation
    return operation.segment.length if isinstance(operation, StoreData) and operation.segment is not None else 0


def _ready(rows: Iterable[_Row], waits: Callable[[Shipped], bool]) -> Iterator[_Row]:
    """Those at the front whose bytes are here, and all else that they need."""
    for row in rows:
        if row.bytes is not _Bytes.HERE:
            return
        if row.entry is not None and waits(row.entry):
            yield _Row(LogIndex(row.upto - 1), None)  # what it waits for may have seen so far, and wait for that
            return
        yield row


def _at_once(rows: Iterable[_Row]) -> Iterator[_Row]:
    """As many as one command takes."""
    left = LOG_BYTES_MAX
    for count, row in enumerate(rows):
        size = 0 if row.entry is None else _weight(row.entry)
        if count >= LOG_ROWS_MAX or (count and size > left):
            return
        left -= size
        yield row


def _weight(entry: Shipped) -> int:
    """About how many bytes it is in the log."""
    operation = entry.operation
    if not isinstance(operation, StoreData):
        return 4 * _ROW_BYTES + len(getattr(operation, "value", b"")) + len(getattr(operation, "target", b""))
    inline = sum(len(raw) for file in operation.files for _, raw in file.inline)
    return inline + _ROW_BYTES * (1 + sum(1 + len(file.ranges) + len(file.inline) for file in operation.files))
