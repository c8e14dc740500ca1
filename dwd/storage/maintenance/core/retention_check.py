"""The part of fsck that compares table r with the flags of inodes and with its own counts."""

from collections import Counter
from collections.abc import Iterator

from dwd.statemachine.namespace.partitions import is_elsewhere
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.inode_counts import InodeCounts


def check_retention(state: State, flags: InodeCounts, pins: InodeCounts) -> Iterator[tuple[str, str] | None]:
    """Yield (subject, detail) for each defect, and None for each row. `flags` is by inode; `pins` is empty."""
    holds, counts = Counter[str](), Counter[str]()
    for number, record in rows.seals(state):
        if (have := flags[number]) != record.flags:
            yield f"inode {number}", f"has retention flags {have}, expected {record.flags}"
        flags[number] = 0
        for parent in record.parents:
            pins[parent] += 1
        pins[number] -= 0 if is_elsewhere(state, number) else record.pins
        holds.update(record.holds)
        counts.update(sealed=record.is_sealed, retained=record.until > 0, held=len(record.holds) > 0)
        yield None
    yield from ((f"inode {number}", "has retention flags but no record") for number in flags.nonzero())
    yield from ((f"inode {number}", "has a wrong count of protected entries") for number in pins.nonzero())
    summary = rows.summary(state)
    recorded = Counter(sealed=summary.files + summary.directories, retained=summary.retained, held=summary.held)
    if not state.partitions.has_frozen and (
        recorded != counts
        or summary.holds != len(holds)
        or holds != {hold.name: hold.inodes for hold in rows.holds(state)}
    ):
        yield "retention", "the counts of sealed inodes or legal holds are wrong"
