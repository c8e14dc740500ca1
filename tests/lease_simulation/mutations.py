"""Bugs that are injected into the lease protocol one at a time. The simulation or a unit test must catch each."""

import importlib
import inspect
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from types import CodeType
from typing import Final

from tests.simulation.mutation import Edit, Mutation, single_edit
from tests.simulation.mutation_runner import ROOT, find_target_file

_TABLE: Final = "dwd/statemachine/namespace/leases.py"
_RECALLING: Final = "dwd/storage/files/lease_recall.py"
_HELD: Final = "dwfs/cache/leases.py"
_LEASING: Final = "dwfs/engine/leases.py"
_FILES: Final = "dwfs/engine/files.py"
_NAMESPACE: Final = "dwfs/engine/namespace.py"
_COHERENCE: Final = "every mount sees the changes of the others"
_FENCE: Final = "a fenced mount is refused and notified"
_TERM: Final = "nothing is served beyond the term"
_REGRESSION: Final = "found by this simulation"
_ORDER: Final = "write-back changes keep their order"
_ATOMIC_RENAME: Final = "a file that is written, closed and renamed is whole or absent"

ALL: Final = (
    single_edit(
        "a read lease does not block writers", _COHERENCE, _TABLE,
        "and (to_write or lease.writes)", "and lease.writes",
    ),
    single_edit(
        "cached replies outlive a change", _COHERENCE, "dwd/storage/files/apply_events.py",
        "self.mounts.invalidator.end()", "pass",
    ),
    single_edit(
        "a cached reply is used while an invalidation is unread", _COHERENCE, "dwfs/client/client.py",
        " and not self._poller.poll().daemon", "",
    ),
    single_edit(
        "a query does not wait for a write lease", _COHERENCE, "dwd/servers/mount/leases.py",
        "if not leases.table(state).has_other_writers(session):", "if True:",
    ),
    single_edit(
        "a listing does not wait for the leases on its entries", _COHERENCE, "dwd/servers/mount/leases.py",
        "[query.number, *queries.numbers_listed(state, query.number, query.cookie, query.entries_max)]",
        "[query.number]",
    ),
    single_edit(
        "conflicting leases are granted", _COHERENCE, _TABLE,
        " or _blocks(lease, state.session, to_write=to_write)", "",
    ),
    Mutation(
        "a lease is returned before its data is sent", _COHERENCE, (
            Edit(_LEASING, "await self._flusher.send_journal(self._client.of_group(_group(ended)))", "pass"),
            Edit("dwfs/engine/journal_gate.py", "return lambda _: True, True", "return None, True"),
        ),
    ),
    single_edit(
        "a close is deferred without a lease", _COHERENCE, _FILES,
        "elif file is not None and self._may_defer(file, handle):", "elif file is not None and True:",
    ),
    single_edit(
        "cached directory entries outlive their lease", _COHERENCE, _LEASING,
        "self._names.forget(number, self._inodes.cache.changes)", "pass",
    ),
    single_edit(
        "write-back needs a lease on only one inode of a change", _COHERENCE, "dwfs/engine/metadata_writeback.py",
        "all(map(leases.to_write, touched))", "any(map(leases.to_write, touched))",
    ),
    single_edit("a term never ends", _TERM, _HELD, "return remaining_s > 0", "return True"),
    single_edit(
        "a read lease is revoked within its term", _TERM, _RECALLING,
        "return recall.age >= _TERM_POLLS", "return recall.age >= 1",
    ),
    single_edit(
        "a write-back change under a revoked lease is applied", _FENCE, _TABLE,
        "if command.stamp and leases.is_fenced(command.session):", "if False:",
    ),
    single_edit(
        "a late write overwrites another mount's data", _FENCE, _TABLE,
        "if is_lost and not", "if False and not",
    ),
    single_edit(
        "a fenced change is not reported", _FENCE, "dwfs/engine/metadata_writeback.py",
        "if error_number == errno.ENOENT and isinstance(change.operation, Unlink | RemoveDirectory):", "if True:",
    ),
    single_edit(
        "a query overtakes write-back changes", _ORDER, "dwfs/engine/journal_gate.py",
        "return lambda batch: bool(batch.changes), True", "return None, True",
    ),
    single_edit(
        "the changes of an ordered batch are sent separately", _ORDER, "dwd/storage/metadata/ordered_batches.py",
        "return [list(batch.in_flight) for batch in ready]",
        "return [[change] for batch in ready for change in batch.in_flight]",
    ),
    Mutation(
        "a revoked lease is not returned after an outage", _REGRESSION, (
            Edit(_LEASING, "return is_retried", "return False"),
            Edit(_RECALLING, "sorted(table.recalled | table.revoked.keys())", "sorted(table.recalled)"),
        ),
    ),
    single_edit(
        "a rename to a free name overtakes the data", _ATOMIC_RENAME, _NAMESPACE,
        "await self._send(await self._flush_before_rename(move) if has_data else move)", "await self._send(move)",
    ),
    single_edit(
        "a file whose data was refused replaces another", _ATOMIC_RENAME, _NAMESPACE,
        "return self._torn.get(number, 0)", "return 0",
    ),
    single_edit(
        "fsync relies on the lease", "synced data is never lost", _FILES,
        "            await self._flusher.flush_file(handle.number, durable=True, early=True)\n",
        "            if not self._coherence.leases.to_write(handle.number):\n"
        "                await self._flusher.flush_file(handle.number, durable=True, early=True)\n",
    ),
)  # fmt: skip


@contextmanager
def mutated(mutation: Mutation) -> Iterator[None]:
    """Patch the mutated functions in place, which is cheaper than a source copy and a new interpreter."""
    with ExitStack() as stack:
        for edit in mutation.edits:
            code, module = _changed(edit), importlib.import_module(edit.path.removesuffix(".py").replace("/", "."))
            found = attrgetter(code.co_qualname)(module)
            function = getattr(found, "fget", found)
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = code
        yield


def _changed(edit: Edit) -> CodeType:
    """Compile the edit, and return the code of the function or method that contains it."""
    path = find_target_file(edit, ROOT)
    text = path.read_text()
    line = text.count("\n", 0, text.index(edit.old)) + 1
    code = compile(text.replace(edit.old, edit.new), path, "exec")
    while not code.co_flags & inspect.CO_OPTIMIZED:  # a module, or a class
        within = (const for const in code.co_consts if isinstance(const, CodeType) and const.co_firstlineno <= line)
        code = max(within, key=attrgetter("co_firstlineno"))
    return code
