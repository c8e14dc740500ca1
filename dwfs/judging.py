"""Finds the cause: where the time of slow operations went, from what a mount and its daemon say. Pure.

The time of an operation is what it waited for (dwfs.slowness.Stretch) and the rest, which is the mount's own. A wait
is explained by what was slow in the daemon meanwhile, the most certain first; what nothing explains is the daemon's
own, unless there was no core to be had. So the shares of all causes are the whole time, and nothing counts twice.
Beside them stand the time in which requests waited in the kernel, for the mount came late, and the listings of large
directories: no single operation knows of either.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal

import attrs
import msgspec

from dwd.model.shown import shown_name, shown_text
from dwd.wire.reports_delays import Delay
from dwfs.causes import TEXTS, Awaited, Cause, Facts, seconds_shown
from dwfs.slowness import ROOM, Listing, Look, Slow, Stretch
from dwfs.spans import Span, Spans

SLOW_ONE_S: Final = 0.25  # an operation that takes so long is worth a word by itself
SLOW_SHARE: Final = 0.01  # of the time that is looked at: so much in many that are less slow, too
_SHOWN_MAX: Final = 5
_TOLD_S: Final = 0.0005  # of a cause
_DATA: Final = frozenset({"", ROOM, "Read", "Store"})  # what a slow brick can hold up
_STANDS_OUT: Final = 2.0  # times the next one: a brick that alone fills the write buffer
_TURNS_S: Final = 1.0  # that a thread may wait for a core, and for the interpreter, around one call of a disk
_EXPLAINING: Final[tuple[Awaited, ...]] = ("brick", "log", "region", "node", "recall")
# recall is the last: who gives up its caches sends what is dirty, and waits for the others


@attrs.frozen
class Evidence:
    """All that is known."""

    since: float
    look: Look | None  # None: the mount does not answer
    mount: str = ""  # its process, as far as it is known: "process 12, which is stopped"
    daemon: str = ""  # the daemon's process, if it does not answer
    delays: tuple[Delay, ...] = ()


class Share(msgspec.Struct, frozen=True):
    """Of the time of slow operations, what went into one cause."""

    cause: Cause
    seconds: float


class Example(msgspec.Struct, frozen=True):
    """A slow operation."""

    operation: str
    seconds: float
    ago: float
    pid: int
    program: str
    name: str  # as dwd.model.shown writes it; empty: the operation named none
    inode: int
    lasts: bool


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What is said of one mount."""

    slow: bool
    cause: Cause | Literal[""] = ""  # where most of the time went; empty: nothing is slow
    summary: str
    remedy: str = ""
    seconds: float = 0.0  # of all slow operations
    operations: int = 0  # that were slow
    shares: tuple[Share, ...] = ()  # the largest first
    examples: tuple[Example, ...] = ()  # the slowest


@attrs.frozen
class _Chosen:
    """What was asked about."""

    operations: Sequence[Slow]
    listings: Sequence[Listing]

    @property
    def longest(self) -> float:
        """Of one operation, or one listing."""
        times = [one.seconds for one in self.operations] + [one.seconds for one in self.listings]
        return max(times, default=0.0)


def judge(evidence: Evidence, pid: int = 0, inode: int = 0) -> Verdict:
    """Of all operations since then, or those of a process, or those about an inode and the names in it."""
    look = evidence.look
    if look is None:
        return _silent(evidence)

    def is_meant(one: Slow | Listing) -> bool:
        return one.ended > evidence.since and pid in {0, one.pid} and inode in {0, one.number}

    chosen = _Chosen(list(filter(is_meant, look.slow)), list(filter(is_meant, look.listings)))
    spent = _shares(evidence, look, chosen)
    largest_first = sorted(spent.items(), key=lambda item: -item[1])
    shares = tuple(Share(cause, round(seconds, 3)) for cause, seconds in largest_first if seconds >= _TOLD_S)
    total, longest = sum(spent.values()), chosen.longest
    is_much = max(longest, spent["queue"]) >= SLOW_ONE_S or total >= SLOW_SHARE * (look.clock - evidence.since)
    told = Verdict(
        slow=bool(shares) and total > 0 and is_much,
        summary=f"nothing was slow: the longest operation took {seconds_shown(longest)}" if longest else _NOTHING,
        seconds=round(sum(one.seconds for one in chosen.operations), 3),
        operations=len(chosen.operations),
        shares=shares,
        examples=_examples(look, chosen.operations),
    )
    return _blaming(shares[0], total, told, _facts(evidence, look, chosen)) if told.slow else told


_NOTHING: Final = "nothing was slow"


def _blaming(worst: Share, total: float, told: Verdict, facts: Facts) -> Verdict:
    what, remedy = TEXTS[worst.cause](facts)
    summary = f"{what}: {worst.seconds / total:.0%} of the {total:.1f} s that were lost"
    return msgspec.structs.replace(told, cause=worst.cause, summary=summary, remedy=remedy)


def _silent(evidence: Evidence) -> Verdict:
    text = f"the mount itself does not answer ({evidence.mount}): all that is asked of it waits in the kernel"
    remedy = "if it is stopped, `kill -CONT` its process; else see dwfs.log in the data folder"
    return Verdict(slow=True, cause="dwfs", summary=text, remedy=remedy)


def _facts(evidence: Evidence, look: Look, chosen: _Chosen) -> Facts:
    return Facts(
        delays=evidence.delays,
        silent_daemon=evidence.daemon,
        starved_s=Spans(_recent(look.starved, evidence.since)).seconds,
        unstored_bytes=look.figures.dirty_bytes,
        listing=max(chosen.listings, key=lambda one: one.seconds, default=None),
    )


def _shares(evidence: Evidence, look: Look, chosen: _Chosen) -> dict[Cause, float]:
    """Seconds by cause."""
    spent: dict[Cause, float] = dict.fromkeys(TEXTS, 0.0)
    late = Spans(_recent(look.late, evidence.since))
    starved = Spans(_recent(look.starved, evidence.since))
    away = Spans(_recent(look.away, evidence.since))
    delays = {place: _delayed(evidence.delays, place, starved) for place in _EXPLAINING}
    spent["queue"] = _spend(spent, "cpu", late, starved).seconds
    spent["directory"] = sum(one.quick for one in chosen.listings)
    large = {one.number for one in chosen.listings}
    for one in chosen.operations:
        waits = Spans((wait.began, wait.ended) for wait in one.waits)
        own = Spans([(one.began, one.ended)]).without(waits).without(late)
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


def _explaining(awaited: set[str], delays: Sequence[Delay]) -> Iterable[Awaited]:
    """What can have held up such waits. The buffer fills when all disks are busy, and also when one is slow."""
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


def _delayed(delays: Iterable[Delay], place: Awaited, starved: Spans) -> Spans:
    """Disks are timed by threads of the daemon: while there is no core for it, only a long time is theirs."""
    spans = [(one.ended - one.seconds, one.ended) for one in delays if one.place == place]
    if place not in {"brick", "log"}:
        return Spans(spans)
    long = Spans((began, ended) for began, ended in spans if ended - began >= _TURNS_S)
    return Spans(spans).without(starved.without(long))


def _spend(spent: dict[Cause, float], cause: Cause, left: Spans, explained: Spans) -> Spans:
    """Put down to a cause what it explains; returns the rest."""
    rest = left.without(explained)
    spent[cause] += left.seconds - rest.seconds
    return rest


def _recent(stretches: Iterable[Stretch], since: float) -> Iterable[Span]:
    return ((one.began, one.ended) for one in stretches if one.ended > since)


def _examples(look: Look, chosen: Sequence[Slow]) -> tuple[Example, ...]:
    worst = sorted(chosen, key=lambda one: -one.seconds)[:_SHOWN_MAX]
    return tuple(
        Example(
            one.operation, round(one.seconds, 4), round(look.clock - one.ended, 1), one.pid,
            shown_text(one.program), shown_name(one.name), one.number, one.lasts,
        )
        for one in worst
    )  # fmt: skip
