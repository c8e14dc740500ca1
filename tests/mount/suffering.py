"""What those who ask in a time of trouble must get: an answer or an errno within the bound, and an end when killed."""

import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.mount.asking import Asker, ask

SLACK_S: Final = 4.0  # of a machine that does other things besides; behind a silence a call waits 2 s more
_HANGS_S: Final = 60.0  # many calls, one after the other, wait a while each
KILLED_S_MAX: Final = 3.0
_ANSWERED_HERE: Final = ("stat", "readdir", "rename")  # by the mount itself, where it knows enough


def suffer(case: str, asking: Sequence[Asker], allowed: Collection[str], timeout_s: float) -> None:
    """Let all ask, and a part of them be killed; the row that is printed is one of docs/development/testing.md."""
    ask(asking)
    ends: dict[str, list[tuple[str, float]]] = {}
    with ThreadPoolExecutor(len(asking)) as pool:
        for asker, end in zip(asking, pool.map(lambda one: one.end(_HANGS_S), asking), strict=True):
            ends.setdefault(asker.killed_by.name if asker.killed_by else "waits", []).append(end)
    waited, killed = ends.pop("waits"), [end for each in ends.values() for end in each]
    kinds = [asker.what for asker in asking if asker.killed_by is None]
    longest, last = max(seconds for _, seconds in waited), max(seconds for _, seconds in killed)
    hangs = sum(outcome == "hangs" for outcome, _ in waited + killed)
    sys.stdout.write(f"| {case} | {timeout_s + SLACK_S:.0f} s | {longest:.1f} s | {last:.1f} s | {hangs} |\n")
    assert hangs == 0
    for what, (outcome, _) in zip(kinds, waited, strict=True):
        assert outcome in allowed or (what in _ANSWERED_HERE and outcome == "done"), (what, outcome)
    assert longest < timeout_s + SLACK_S
    assert last < KILLED_S_MAX + SLACK_S
