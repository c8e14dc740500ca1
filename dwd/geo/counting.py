"""In how many regions a change has to be before it is acknowledged: levels Quorum and Strong, as numbers.

Rules: most regions have the command, witnesses too; so whoever has the votes of most regions later finds it with one
of them. Bytes are in no witness: so as many regions with data must have these, or all of them if there are not so many.
What is counted is how far a region has the home's outbox: it has all before that, too.
"""

from collections.abc import Collection

from dwd.model.ids import LogIndex


def majority(regions: int) -> int:
    """More than half."""
    return regions // 2 + 1


def is_kept(
    index: LogIndex, with_bytes: LogIndex, data: Collection[LogIndex], witnesses: Collection[LogIndex], *, strong: bool
) -> bool:
    """Whether a command is in enough regions; the home, which has it, is not among these.

    `with_bytes`: the last command up to `index` whose bytes it needs. `strong`: all regions count.
    """
    every = (*data, *witnesses)
    if strong:
        return all(acked >= index for acked in every)
    needed = majority(len(every) + 1)
    has_bytes = 1 + sum(acked >= with_bytes for acked in data)
    return 1 + sum(acked >= index for acked in every) >= needed and has_bytes >= min(needed, len(data) + 1)
