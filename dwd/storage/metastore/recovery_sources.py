"""The search for the newest usable metadata among whatever has survived.

A state is a base (a state store, Raft snapshot, mirror snapshot or checkpoint) plus the entries of a log that continues
from it. Log indexes order all states of a node, because each recovery continues above every index that it has seen.
Nothing here modifies a source: a base is copied to a scratch file before it is opened. All functions block.
"""

import errno
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BrickFault, CorruptStore, CorruptWal, StoreFailed, VolumeMismatch, WalFault
from dwd.model.ids import LogIndex, Term, VolumeId
from dwd.raft.configuration import Configuration
from dwd.raft.record import Recovery
from dwd.raft.types import Entry
from dwd.storage.metastore.checkpoints import checkpoint_files, find_checkpoints, reached_index
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.mirror import MirrorDirectory
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import check_end, check_wal
from dwd.storage.metastore.wal_salvage import intact_parts

_STORE: Final = Path("store/namespace.db")
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
_UNUSABLE: Final = (OSError, BrickFault, CorruptStore, CorruptWal, VolumeMismatch, WalFault)


@attrs.frozen
class LogRun:
    """An intact, contiguous part of a log. It continues from any state in [first, last]."""

    directory: Path
    position: int  # among the runs of that log
    first: LogIndex
    last: LogIndex
    term: Term
    sequence: int  # of its last record
    members: Configuration | None
    is_intact: bool  # the log has no damage

    def entries_after(self, volume: VolumeId, applied: LogIndex) -> list[Entry]:
        """Read the entries that follow a state. Raises OSError."""
        return _replayed(intact_parts(self.directory, volume)[self.position], applied).entries


@attrs.frozen
class Base:
    """A stored copy of the state."""

    kind: str
    path: Path | str  # or a URL
    copy: Callable[[Path], object]
    applied: LogIndex | None = None  # if it is known without a copy
    taken: int | None = None  # ns since the Unix epoch


@attrs.frozen
class NewestState:
    """The result of a search. The base has been copied to the scratch file."""

    base: Base
    applied: LogIndex  # of the base
    log: LogRun | None  # the log that continues from it
    damage: tuple[str, ...]  # why the data directory's own log and state store cannot be used; empty if they can
    skipped: tuple[str, ...]  # other sources that are unusable
    highest: LogIndex  # the highest index seen in any source
    term: Term  # likewise
    sequence: int  # likewise, of a log record

    @property
    def reached(self) -> LogIndex:
        """The index of the state after the log has been replayed."""
        return self.applied if self.log is None else self.log.last


def find_newest(  # noqa: PLR0913 - one parameter for each kind of source
    data: Path,
    identity: VolumeIdentity,
    bricks: Sequence[Path],
    scratch: Path,
    *,
    trust_own: bool,
    more: Sequence[Base] = (),
    claimed: int = 0,
) -> NewestState:
    """Find the newest usable state, and copy its base to the file `scratch`.

    With `trust_own`, the search ends at the data directory's own log and state store if they are intact. `more` are
    further bases, and `claimed` is the log index in the claim on the bucket.

    Raises:
        CorruptStore: there is none.
        FormatTooNew: a source was written by a newer version.
        StoreFailed: the scratch file cannot be written.
    """
    volume, skipped = identity.volume, list[str]()
    own_log, own_store = _installed(data, "wal"), _installed(data, "store") / _STORE.name
    replaced = sorted(data.glob("damaged*"))
    mirrors = [MirrorDirectory.of(brick, identity.group) for brick in bricks]
    damage = _log_damage(own_log, volume, data / "reach")
    logs = [own_log, *(mirror.wal for mirror in mirrors), *(directory / "wal" for directory in replaced)]
    runs = [run for directory in logs for run in _runs(directory, volume, skipped)]
    own = Base("state store", own_store, partial(_copy_store, own_store))
    bases = [own, *more, *_other_bases(data, identity, bricks, skipped)]
    reached = LogIndex(max(claimed, reached_index(bricks, identity), *(base.applied or 0 for base in more)))
    last = max((run.last for run in runs if run.directory == own_log), default=0)
    if not damage and last < reached:
        damage.append(f"the log in {own_log} is an old copy: it ends at entry {last} instead of {reached}")
    best: NewestState | None = None
    trial = scratch.with_name("trial.db")
    for base in bases:
        if best is not None and base.applied is not None and _reachable_index(runs, base.applied) <= best.reached:
            continue
        try:
            applied = _verified_copy(base, trial, volume)
        except _UNUSABLE as failure:
            (damage if base is own else skipped).append(_describe(base.path, failure))
            continue
        log = _continuation(runs, applied)
        if base is own and not damage and not any(_fits(run, applied) for run in runs if run.directory == own_log):
            damage.append(f"the log in {own_log} does not continue from the state store")
        if best is None or _reachable_index(runs, applied) > best.reached:
            trial.replace(scratch)
            best = NewestState(base, applied, log, (), (), applied, Term(0), 0)
        if trust_own and not damage:
            break
    _remove_store(trial)
    if best is None or not best.reached:
        reasons = "; ".join((*damage, *skipped))
        raise CorruptStore(
            f"no usable metadata was found in {data} or on its bricks ({reasons}); name any other surviving bricks "
            "with --brick, or restore a backup"
        )
    highest = max(best.reached, reached, *(run.last for run in runs), *(base.applied or LogIndex(0) for base in bases))
    term = max((run.term for run in runs), default=Term(0))
    sequence = max((run.sequence for run in runs), default=0)
    return NewestState(best.base, best.applied, best.log, tuple(damage), tuple(skipped), highest, term, sequence)


def _installed(data: Path, name: str) -> Path:
    """Return the data directory's log or store directory, allowing for an interrupted replacement."""
    return data / "renewed" / name if (data / "renewed" / name).exists() else data / name


def _other_bases(data: Path, identity: VolumeIdentity, bricks: Sequence[Path], skipped: list[str]) -> Iterator[Base]:
    checkpoints = find_checkpoints(bricks, identity)
    readable = {checkpoint.path for checkpoint in checkpoints}
    files = (path for brick in bricks for path in checkpoint_files(brick, identity.group))
    skipped += [f"{path}: not a valid checkpoint of this node" for path in files if path not in readable]
    for mirror in (MirrorDirectory.of(brick, identity.group) for brick in bricks):
        if not mirror.is_clear():
            yield Base("mirror", mirror.path, partial(mirror.restore_snapshot, volume=identity.volume))
    for checkpoint in checkpoints:
        yield Base("checkpoint", checkpoint.path, checkpoint.extract, checkpoint.seal.applied, checkpoint.seal.taken)
    snapshots = SnapshotFiles(data / "snapshots", data / _STORE, identity.volume)
    try:
        for manifest, path in snapshots.increments():
            yield Base("Raft snapshot", path, partial(snapshots.extract, manifest), manifest.index)
    except OSError as failure:
        skipped.append(_describe(data / "snapshots", failure))
    for path in sorted((data / "snapshots").glob("*-*.db"), reverse=True):
        yield Base("Raft snapshot", path, partial(shutil.copyfile, path))
    for path in sorted(data.glob(f"damaged*/{_STORE}")):
        yield Base("replaced state store", path, partial(_copy_store, path))
    yield Base("log", data / "wal", partial(SqliteStore.create, volume=identity.volume), LogIndex(0))


def _log_damage(directory: Path, volume: VolumeId, mark_path: Path) -> list[str]:
    try:
        check_wal(directory, volume)
        check_end(directory, volume, HighWaterMarkFile(mark_path).end)
    except _UNUSABLE as failure:
        return [_describe(directory, failure)]
    return []


def _runs(directory: Path, volume: VolumeId, skipped: list[str]) -> Iterator[LogRun]:
    try:
        parts = intact_parts(directory, volume)
        replays = [(position, _replayed(records, LogIndex(0))) for position, records in enumerate(parts) if records]
    except _UNUSABLE as failure:
        skipped.append(_describe(directory, failure))
        return
    try:
        check_wal(directory, volume)
        is_intact = True
    except _UNUSABLE:
        is_intact = False
    for position, found in replays:
        members = found.configurations[-1].configuration if found.configurations else None
        span = (found.base_index, found.last_index, found.hard_state.term, parts[position][-1][0])
        yield LogRun(directory, position, *span, members, is_intact)


def _replayed(records: Sequence[tuple[int, bytes]], drop_to: LogIndex) -> Recovery:
    recovery = Recovery(drop_to)
    for sequence, payload in records:
        recovery.add(sequence, payload)
    return recovery


def _fits(run: LogRun, applied: LogIndex) -> bool:
    return run.first <= applied <= run.last


def _continuation(runs: Sequence[LogRun], applied: LogIndex) -> LogRun | None:
    return max((run for run in runs if _fits(run, applied)), key=lambda run: (run.last, run.is_intact), default=None)


def _reachable_index(runs: Sequence[LogRun], applied: LogIndex) -> LogIndex:
    log = _continuation(runs, applied)
    return applied if log is None else log.last


def _verified_copy(base: Base, target: Path, volume: VolumeId) -> LogIndex:
    """Copy a base, check every row, and return its applied index."""
    _remove_store(target)
    if (
        isinstance(base.path, Path)
        and base.path.is_file()
        and shutil.disk_usage(target.parent).free < base.path.stat().st_size
    ):
        raise StoreFailed(f"{target.parent}: not enough free space for a copy of {base.path}")
    base.copy(target)
    try:
        with closing(SqliteStore.open(target, volume)) as store:
            problems, applied = store.quick_check(), store.applied_index
    except (CorruptStore, VolumeMismatch) as failure:
        raise CorruptStore(str(failure).replace(str(target), "the file")) from failure
    if problems:
        raise CorruptStore("it has damaged pages or rows")
    return applied


def _copy_store(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    if Path(f"{source}-wal").exists():
        shutil.copyfile(f"{source}-wal", f"{target}-wal")


def _remove_store(path: Path) -> None:
    for file in (path, Path(f"{path}-wal")):
        file.unlink(missing_ok=True)


def _describe(path: Path | str, failure: Exception) -> str:
    """Return the cause of a failure, without the remedy that its message suggests."""
    if isinstance(failure, OSError):
        if failure.errno in _NO_SPACE:  # a newer state must not be passed over for lack of scratch space
            raise StoreFailed(f"cannot copy {path}: {failure.strerror}; free up space and try again") from failure
        return f"{path}: {failure.strerror}"
    cause = str(failure).partition("; ")[0]
    return cause if str(path) in cause else f"{path}: {cause}"
