"""What can make a mount slow, and for each cause the sentence with its figures, and what to do. Pure."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal, TypeAlias

import attrs

from dwd.model.shown import shown_text
from dwd.model.units import MIB
from dwd.wire.reports_delays import Delay, Place
from dwfs.slowness import Listing
from dwfs.spans import Span, Spans

Awaited: TypeAlias = Literal["brick", "log", "region", "node", "recall"]  # what a daemon can tell that it waited for
Cause: TypeAlias = Awaited | Literal["buffer", "directory", "cpu", "queue", "dwfs", "dwd", "away"]
Said: TypeAlias = tuple[str, str]  # what it is, and what to do


@attrs.frozen
class Facts:
    """What the sentences take their figures from."""

    delays: Sequence[Delay]
    silent_daemon: str  # its process, if it does not answer
    starved_s: float
    unstored_bytes: int
    listing: Listing | None  # the longest


@attrs.frozen
class _Waited:
    """What was waited for longest of its kind; what several waited for at once counts once."""

    subject: str
    times: Sequence[float]

    def __str__(self) -> str:
        if not self.times:
            return ""
        times = sorted(self.times)
        if len(times) == 1:
            return f" (once, {seconds_shown(times[0])})"
        middle, most = seconds_shown(times[len(times) // 2]), seconds_shown(times[-1])
        return f" ({len(times)} times, {middle} in the middle, {most} at most)"


def seconds_shown(seconds: float) -> str:
    """With a unit that fits."""
    return f"{1000 * seconds:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _longest(facts: Facts, place: Place) -> _Waited:
    found: dict[str, list[Span]] = {}
    for one in facts.delays:
        if one.place == place:
            found.setdefault(one.subject, []).append((one.ended - one.seconds, one.ended))
    waited = [_Waited(subject, [ended - began for began, ended in Spans(spans)]) for subject, spans in found.items()]
    return max(waited, key=lambda one: sum(one.times), default=_Waited("", ()))


def _brick(facts: Facts) -> Said:
    waited = _longest(facts, "brick")
    remedy = f"`dwd brick ls` says which disk that is: look at it; `dwd brick drain {waited.subject}` empties the brick"
    return f"brick {waited.subject} is slow{waited}", f"{remedy} while it works"


def _log(facts: Facts) -> Said:
    text = f"the disk of the daemon's log takes long to sync{_longest(facts, 'log')}"
    return text, "put the data folder on a quicker disk, or keep other work off this one"


def _region(facts: Facts) -> Said:
    waited = _longest(facts, "region")
    text = f"changes wait for region {shown_text(waited.subject)}, which answers late or not at all{waited}"
    return (
        text,
        "`dwd region status` shows its link; if that region is lost, `dwd region promote` lets this one take over",
    )


def _node(facts: Facts) -> Said:
    waited = _longest(facts, "node")
    if not waited.subject:
        return f"no node of the cluster led{waited}", "`dwd node ls` shows who is missing: most nodes must be up"
    text = f"node {waited.subject} of the cluster, or the network to it, answers late{waited}"
    return text, "`dwd node ls` shows how nodes stand; look at that one's disk, load and link"


def _recall(facts: Facts) -> Said:
    waited = _longest(facts, "recall")
    text = f"the right to cache had to be taken back from {shown_text(waited.subject)}{waited}"
    return text, "let each mount work in directories of its own, and leave a second one mounted; see that it answers"


def _buffer(facts: Facts) -> Said:
    left = f" ({facts.unstored_bytes / MIB:.0f} MiB wait now)"
    text = (
        f"more was written than the bricks take, so the mount's write buffer was full{left}{_longest(facts, 'brick')}"
    )
    return text, "bricks on more or quicker disks take more: `dwd brick add`; `dwfs top` shows who writes"


def _directory(facts: Facts) -> Said:
    assert facts.listing is not None, "time was put down to a listing"
    one = facts.listing
    who = f" by {shown_text(one.program) or 'process'} ({one.pid})" if one.pid else ""
    text = (
        f"a large directory was listed{who}: inode {one.number}, {one.entries:,} entries, {seconds_shown(one.seconds)}"
    )
    return text, "spread its files over directories; `ls -U` and `find` begin to print at once, and do not sort"


def _cpu(facts: Facts) -> Said:
    text = f"there was no core for the mount or its daemon, for {seconds_shown(facts.starved_s)} in all"
    return text, "see with `top` what else wants the processors; `nice` it, or move it to another machine"


def _queue(_: Facts) -> Said:
    return "the mount's process was busy, and requests waited in the kernel's queue", _BUSY


def _dwfs(_: Facts) -> Said:
    return "the mount's own process took the time", _BUSY


def _dwd(facts: Facts) -> Said:
    if facts.silent_daemon:
        return f"the daemon does not answer ({facts.silent_daemon})", "if it is stopped, `kill -CONT` its process"
    return f"the daemon itself took the time{_longest(facts, 'loop')}", "`dwd top` shows what it does"


def _away(_: Facts) -> Said:
    return "there was no daemon to ask", "see why it ended: dwd.log in the data folder, `dwd health`"


_BUSY: Final = "`dwfs top` shows who asks for most, and for what"
TEXTS: Final[Mapping[Cause, Callable[[Facts], Said]]] = {
    "brick": _brick,
    "log": _log,
    "region": _region,
    "node": _node,
    "recall": _recall,
    "buffer": _buffer,
    "directory": _directory,
    "cpu": _cpu,
    "queue": _queue,
    "dwfs": _dwfs,
    "dwd": _dwd,
    "away": _away,
}
