"""The one condition that tests wait on after a fault: no election, replay, repair or sweep is pending."""

from collections.abc import Collection
from typing import Final

from tests.mount.volume import run_admin_command, wait_until

_HANG_S: Final = 300.0  # with real timers, a sweep follows a fault after a minute, and its second check after another


def pending_work(node, ignored: Collection[str] = ()) -> dict[str, object]:
    """Return the counts of `dwd statistics pending` that are not zero. `node` is anything with a data directory."""
    report = run_admin_command(node.data, "statistics", "pending", check=False)
    if "values" not in report:
        return report
    assert report["values"], "the daemon does not report its pending work"
    counts = {name.removeprefix("pending."): count for name, count in report["values"].items()}
    return {name: count for name, count in counts.items() if count and name not in ignored}


def wait_until_idle(*nodes, ignored: Collection[str] = (), seconds: float = _HANG_S) -> None:
    """Wait until none of these nodes has background work, other than of the `ignored` kinds."""
    pending = {}

    def is_idle() -> bool:
        pending.clear()
        for node in (*nodes, *nodes):  # twice, because one node's work can create work for a node that was asked before
            if work := pending_work(node, ignored):
                pending[node.data.name] = work
                return False
        return True

    try:
        wait_until(is_idle, "no background work is pending", seconds)
    except AssertionError as error:
        raise AssertionError(f"{error}: {pending}") from None
