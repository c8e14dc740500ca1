"""Root cause analysis of slow operations, from the diagnostics of a mount and its daemon. Pure.

An operation's time consists of its waits (`TimeInterval` in dwfs.diagnostics.reports) and the remainder, which is
attributed to the mount. Each wait is attributed to concurrent delays in the daemon, the most certain cause first.
Unexplained waiting is attributed to the daemon itself, unless the CPU was contended. The shares of all causes therefore
add up to the total, and nothing is counted twice.

Two causes are invisible to any single operation and are added separately: time spent in the kernel's queue because of
scheduler lag in the mount, and listings of large directories.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal

import attrs
import msgspec

from dwd.model.escaping import shown_name, shown_text
from dwd.wire.admin.delays import Delay
from dwd.wire.messages import Read, Store
from dwfs.diagnostics.causes import TEXTS, Cause, CauseMeasurements, DaemonWaitCause, seconds_shown
from dwfs.diagnostics.intervals import Interval, IntervalSet
from dwfs.diagnostics.reports import ROOM, Listing, MountDiagnostics, SlowOperation, TimeInterval

SLOW_ONE_S: Final = 0.25  # a single operation this long is reported as slow
SLOW_SHARE: Final = 0.01  # so are shorter ones that add up to this fraction of the period
_SHOWN_MAX: Final = 5
_TOLD_S: Final = 0.0005  # smallest share that is reported
_DATA: Final = frozenset({"", ROOM, Read.__name__, Store.__name__})  # waits that a slow brick can delay
_STANDS_OUT: Final = 2.0  # a brick this many times slower than the next is the cause of a full write buffer
_TURNS_S: Final = 1.0  # how long a thread may wait for a core and the GIL around one disk call
_EXPLAINING: Final[tuple[DaemonWaitCause, ...]] = ("brick", "log", "region", "node", "recall")
# recall comes last: a mount that gives up its caches flushes first, and so waits for the other causes


@attrs.frozen
class Evidence:
    """The input to the analysis."""

    since: float
    look: MountDiagnostics | None  # None if the mount is not responding
    mount: str = ""  # description of its process, such as "process 12, which is stopped"
    daemon: str = ""  # the daemon's process, if it is not responding
    delays: tuple[Delay, ...] = ()


class CauseShare(msgspec.Struct, frozen=True):
    """The time of slow operations that is attributed to one cause."""

    cause: Cause
    seconds: float


class SlowExample(msgspec.Struct, frozen=True):
    """A slow operation."""

    operation: str
    seconds: float
    ago: float
    pid: int
    program: str
    name: str  # escaped by dwd.model.escaping; empty if the operation has no name argument
    inode: int
    lasts: bool


class SlownessDiagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """The diagnosis of one mount."""

    slow: bool
    cause: Cause | Literal[""] = ""  # the largest cause; empty if nothing is slow
    summary: str
    remedy: str = ""
    seconds: float = 0.0  # total time of the slow operations
    operations: int = 0  # number of slow operations
    shares: tuple[CauseShare, ...] = ()  # largest first
    examples: tuple[SlowExample, ...] = ()  # the slowest


@attrs.frozen
class _SelectedOperations:
    """The operations and listings selected for analysis."""

    operations: Sequence[SlowOperation]
    listings: Sequence[Listing]

    @property
    def longest(self) -> float:
        """The duration of the longest operation or listing."""
        times = [one.seconds for one in self.operations] + [one.seconds for one in self.listings]
        return max(times, default=0.0)


def judge(evidence: Evidence, pid: int = 0, inode: int = 0) -> SlownessDiagnosis:
    """Diagnose the operations since `evidence.since`, optionally only for one process or inode.

    For a directory, operations on its entries are included.
    """
    look = evidence.look
    if look is None:
        return _silent(evidence)

    def is_meant(one: SlowOperation | Listing) -> bool:
        return one.ended > evidence.since and pid in {0, one.pid} and inode in {0, one.number}

    chosen = _SelectedOperations(list(filter(is_meant, look.slow)), list(filter(is_meant, look.listings)))
    spent = _shares(evidence, look, chosen)
    largest_first = sorted(spent.items(), key=lambda item: -item[1])
    shares = tuple(CauseShare(cause, round(seconds, 3)) for cause, seconds in largest_first if seconds >= _TOLD_S)
    total, longest = sum(spent.values()), chosen.longest
    is_much = max(longest, spent["queue"]) >= SLOW_ONE_S or total >= SLOW_SHARE * (look.clock - evidence.since)
    told = SlownessDiagnosis(
        slow=bool(shares) and total > 0 and is_much,
        summary=f"nothing was slow: the longest operation took {seconds_shown(longest)}" if longest else _NOTHING,
        seconds=round(sum(one.seconds for one in chosen.operations), 3),
        operations=len(chosen.operations),
        shares=shares,
        examples=_examples(look, chosen.operations),
    )
    return _blaming(shares[0], total, told, _facts(evidence, look, chosen)) if told.slow else told


_NOTHING: Final = "nothing was slow"


def _blaming(worst: CauseShare, total: float, told: SlownessDiagnosis, facts: CauseMeasurements) -> SlownessDiagnosis:
    what, remedy = TEXTS[worst.cause](facts)
    summary = f"{what}: {worst.seconds / total:.0%} of the {total:.1f} s of delay"
    return msgspec.structs.replace(told, cause=worst.cause, summary=summary, remedy=remedy)


def _silent(evidence: Evidence) -> SlownessDiagnosis:
    text = f"the mount is not responding ({evidence.mount}): all its requests are waiting in the kernel"
    remedy = "if its process is stopped, resume it with `kill -CONT`; otherwise see dwfs.log in the data directory"
    return SlownessDiagnosis(slow=True, cause="dwfs", summary=text, remedy=remedy)


def _facts(evidence: Evidence, look: MountDiagnostics, chosen: _SelectedOperations) -> CauseMeasurements:
    return CauseMeasurements(
        delays=evidence.delays,
        silent_daemon=evidence.daemon,
        starved_s=IntervalSet(_recent(look.starved, evidence.since)).seconds,
        unstored_bytes=look.figures.dirty_bytes,
        listing=max(chosen.listings, key=lambda one: one.seconds, default=None),
    )


def _shares(evidence: Evidence, look: MountDiagnostics, chosen: _SelectedOperations) -> dict[Cause, float]:
    """Return the seconds attributed to each cause."""
    spent: dict[Cause, float] = dict.fromkeys(TEXTS, 0.0)
    late = IntervalSet(_recent(look.late, evidence.since))
    starved = IntervalSet(_recent(look.starved, evidence.since))
    away = IntervalSet(_recent(look.away, evidence.since))
    delays = {place: _delayed(evidence.delays, place, starved) for place in _EXPLAINING}
    spent["queue"] = _spend(spent, "cpu", late, starved).seconds
    spent["directory"] = sum(one.quick for one in chosen.listings)
    large = {one.number for one in chosen.listings}
    for one in chosen.operations:
        waits = IntervalSet((wait.began, wait.ended) for wait in one.waits)
        own = IntervalSet([(one.began, one.ended)]).without(waits).without(late)
        lists = one.operation == "readdir" and one.number in large
        spent["directory" if lists else "dwfs"] += _spend(spent, "cpu", own, starved).seconds
        left = _spend(spent, "away", waits, away)
        awaited = {wait.what for wait in one.waits}
        for place in _explaining(awaited, evidence.delays):
            left = _spend(spent, place, left, delays[place])
        if ROOM in awaited:
            spent["buffer"] += left.seconds
        elif evidence.daemon:
            spent["dwd"] += left.seconds
        else:
            spent["directory" if lists else "dwd"] += _spend(spent, "cpu", left, starved).seconds
    return spent


def _explaining(awaited: set[str], delays: Sequence[Delay]) -> Iterable[DaemonWaitCause]:
    """Return the possible causes of these waits. A full buffer is blamed on a brick only if one stands out."""
    if not awaited & _DATA or (ROOM in awaited and not _one_brick_stands_out(delays)):
        return _EXPLAINING[1:]
    return _EXPLAINING


def _one_brick_stands_out(delays: Iterable[Delay]) -> bool:
    times: dict[str, float] = {}
    for one in delays:
        if one.place == "brick":
            times[one.subject] = times.get(one.subject, 0.0) + one.seconds
    worst = sorted(times.values(), reverse=True)
    return len(worst) == 1 or (len(worst) > 1 and worst[0] >= _STANDS_OUT * worst[1])


def _delayed(delays: Iterable[Delay], place: DaemonWaitCause, starved: IntervalSet) -> IntervalSet:
    """Return the intervals in which the daemon waited for `place`.

    Disk calls are timed by daemon threads, so during CPU starvation only long delays are attributed to the disk.
    """
    spans = [(one.ended - one.seconds, one.ended) for one in delays if one.place == place]
    if place not in {"brick", "log"}:
        return IntervalSet(spans)
    long = IntervalSet((began, ended) for began, ended in spans if ended - began >= _TURNS_S)
    return IntervalSet(spans).without(starved.without(long))


def _spend(spent: dict[Cause, float], cause: Cause, left: IntervalSet, explained: IntervalSet) -> IntervalSet:
    """Attribute to `cause` the part of `left` that overlaps `explained`; return the rest."""
    rest = left.without(explained)
    spent[cause] += left.seconds - rest.seconds
    return rest


def _recent(stretches: Iterable[TimeInterval], since: float) -> Iterable[Interval]:
    return ((one.began, one.ended) for one in stretches if one.ended > since)


def _examples(look: MountDiagnostics, chosen: Sequence[SlowOperation]) -> tuple[SlowExample, ...]:
    worst = sorted(chosen, key=lambda one: -one.seconds)[:_SHOWN_MAX]
    return tuple(
        SlowExample(
            one.operation, round(one.seconds, 4), round(look.clock - one.ended, 1), one.pid,
            shown_text(one.program), shown_name(one.name), one.number, one.lasts,
        )
        for one in worst
    )  # fmt: skip
