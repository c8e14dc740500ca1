"""Leader term context: decisions of a leader task are valid only in the term in which it started.

`Standing.while_leading` attaches a `LeaderTerm` to each task that it starts. Child tasks inherit it through a context
variable, so it cannot be omitted by mistake. Operations proposed by such a task are logged by this node in that term or
not at all (see `dwd.metadata.routing`), so the next leader has applied all of them before it acts. Shards may
be deleted from a brick only while the leadership holds, because the next leader may have written and referenced them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import attrs

from dwd.model.ids import Term

ANYBODYS: Final = Term(0)  # not a leader's decision, so valid under any leader


@attrs.frozen
class LeaderTerm:
    """This node's leadership in one term."""

    term: Term
    holds: Callable[[], bool]  # based on local knowledge; once false, it stays false


_LEAD: Final[ContextVar[LeaderTerm | None]] = ContextVar("lead", default=None)


@contextmanager
def under(lead: LeaderTerm) -> Iterator[None]:
    """Run the block, and the tasks started in it, under the given leadership."""
    before = _LEAD.set(lead)
    try:
        yield
    finally:
        _LEAD.reset(before)


def deciding_term() -> Term:
    """Return the term in which the current task acts as leader, or ANYBODYS."""
    lead = _LEAD.get()
    return ANYBODYS if lead is None else lead.term


def still_holds() -> bool:
    """Return whether the current task's leadership still holds. True for a task that has none."""
    lead = _LEAD.get()
    return lead is None or lead.holds()
