"""Bugs put into the rules of leases, one at a time: the simulation must catch each."""

import importlib
import inspect
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from types import CodeType
from typing import Final

from tests.simulation.mutating import ROOT, place
from tests.simulation.mutation import Edit, Mutation, one

_TABLE: Final = "dwd/statemachine/namespace/leases.py"
_RECALLING: Final = "dwd/files/lease_recall.py"
_HELD: Final = "dwfs/cache/leases.py"
_LEASING: Final = "dwfs/engine/leases.py"
_FILES: Final = "dwfs/engine/files.py"
_NAMESPACE: Final = "dwfs/engine/namespace.py"
_SEEN: Final = "what one did, every other sees"
_FENCE: Final = "a fenced mount is refused, and told"
_TERM: Final = "nothing is served beyond the term"
_FOUND: Final = "found by this simulation"
_ORDER: Final = "what was foreseen keeps its order"
_WHOLE: Final = "what is written, closed and renamed is there whole, or not at all"

ALL: Final = (
    one(
        "a read lease is in no writer's way", _SEEN, _TABLE,
        "and (to_write or lease.writes)", "and lease.writes",
    ),
    one(
        "answers last beyond a change", _SEEN, "dwd/files/apply_events.py",
        "self.mounts.lasting.end()", "pass",
    ),
    one(
        "an answer is taken to last while the daemon's word is unread", _SEEN, "dwfs/client/client.py",
        " and not self._watch.look().daemon", "",
    ),
    one(
        "a query does not wait for a write lease", _SEEN, "dwd/gateways/mount/leases.py",
        "if not leases.table(state).has_other_writers(session):", "if True:",
    ),
    one(
        "a listing does not wait for the leases on its entries", _SEEN, "dwd/gateways/mount/leases.py",
        "[query.number, *queries.numbers_listed(state, query.number, query.cookie, query.entries_max)]",
        "[query.number]",
    ),
    one(
        "a lease is granted beside another's", _SEEN, _TABLE,
        " or _bars(one, state.session, to_write=to_write)", "",
    ),
    one(
        "a lease is returned before its bytes are sent", _SEEN, _LEASING,
        "await self._flusher.send_leased(ended.id)", "pass",
    ),
    one(
        "a close is held back without a lease", _SEEN, _FILES,
        "return file is not None and lease is not None and file.lease == lease.id", "return file is not None",
    ),
    one(
        "names outlive their lease", _SEEN, _LEASING,
        "self._names.forget(number, self._inodes.cache.changes)", "pass",
    ),
    one(
        "a change is foreseen of which one inode is leased", _SEEN, "dwfs/engine/metadata_writeback.py",
        "all(map(leases.to_write, touched))", "any(map(leases.to_write, touched))",
    ),
    one("a term never ends", _TERM, _HELD, "return left > 0", "return True"),
    one(
        "a read lease is revoked within its term", _TERM, _RECALLING,
        "return recall.age >= _TERM_LOOKS", "return recall.age >= 1",
    ),
    one(
        "what was foreseen under a revoked lease is applied", _FENCE, _TABLE,
        "if command.stamp and leases.is_fenced(command.session):", "if False:",
    ),
    one(
        "late bytes land on those of another", _FENCE, _TABLE,
        "if is_lost and not", "if False and not",
    ),
    one(
        "a fenced change is told to nobody", _FENCE, "dwfs/engine/metadata_writeback.py",
        "if _was_never_there(foreseen.operation, failure):", "if True:",
    ),
    one(
        "a question does not wait for what was foreseen", _ORDER, "dwd/gateways/mount/leases.py",
        "return self._ended < self._submitted and", "return False and",
    ),
    one(
        "a convoy leaves before the last has come", _ORDER, "dwd/metadata/ordered_batches.py",
        "return [list(convoy.under_way) for convoy in ready]",
        "return [[change] for convoy in ready for change in convoy.under_way]",
    ),
    Mutation(
        "a return is given up while the daemon is away, and the fence stays", _FOUND, (
            Edit(_LEASING, "return isinstance(error, Unreachable)", "return False"),
            Edit(_RECALLING, "sorted(table.recalled | table.revoked.keys())", "sorted(table.recalled)"),
        ),
    ),
    one(
        "a rename to a free name overtakes the bytes", _WHOLE, _NAMESPACE,
        "not self._coherence.exclusive or (move.replace", "(move.replace",
    ),
    one(
        "a file whose bytes were refused replaces another", _WHOLE, _NAMESPACE,
        "return self._torn.get(number, 0)", "return 0",
    ),
    one(
        "fsync relies on the lease", "what fsync returned for is never lost", _FILES,
        "        await self._flusher.flush_file(handle.number, durable=True, early=True)\n",
        "        if not self._is_leased(handle.number):\n"
        "            await self._flusher.flush_file(handle.number, durable=True, early=True)\n",
    ),
)  # fmt: skip


@contextmanager
def mutated(mutation: Mutation) -> Iterator[None]:
    """Within this, the functions that a mutation changes have its code: a copy and a new process cost ten histories."""
    with ExitStack() as stack:
        for edit in mutation.edits:
            code, module = _changed(edit), importlib.import_module(edit.path.removesuffix(".py").replace("/", "."))
            found = attrgetter(code.co_qualname)(module)
            function = getattr(found, "fget", found)
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = code
        yield


def _changed(edit: Edit) -> CodeType:
    """The function or method that has the text."""
    path = place(edit, ROOT)
    text = path.read_text()
    line = text.count("\n", 0, text.index(edit.old)) + 1
    code = compile(text.replace(edit.old, edit.new), path, "exec")
    while not code.co_flags & inspect.CO_OPTIMIZED:  # a module, or a class
        within = (one for one in code.co_consts if isinstance(one, CodeType) and one.co_firstlineno <= line)
        code = max(within, key=attrgetter("co_firstlineno"))
    return code
