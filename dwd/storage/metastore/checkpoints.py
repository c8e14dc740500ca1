"""Metadata checkpoints: copies of the state store in BRICK/checkpoints/GENERATION.checkpoint.

A checkpoint (dwd.codec.checkpoint) gets its name only when it is complete and durable, and older generations are
deleted only afterward. An empty file INDEX.released beside them records that states before that log index may refer to
segments that were removed for lack of space, and INDEX.reached records how far the state store has come. All functions
block.

A checkpoint of a large store is an increment (dwd.storage.metastore.increments). An old checkpoint on which it builds
is renamed to GENERATION.part instead of being deleted.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.checkpoint import LENGTH_BYTES, CheckpointSeal, Part, decode_checkpoint_seal, encode_checkpoint_seal
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BrickFault, CorruptIdentity, CorruptStore, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.units import MIB
from dwd.placement.capacity import reserve_bytes
from dwd.storage.metastore.copy_throttle import SYNC_BYTES, CopyThrottle
from dwd.storage.metastore.increments import (
    Chain,
    PartVerifier,
    are_independent,
    assemble,
    draft_part,
    read_from_disk,
)
from dwd.storage.metastore.mirror import brick_at
from dwd.storage.metastore.sqlite_snapshot import copy_bytes, has_intact_rows
from dwd.system.host.devices import device_of
from dwd.system.host.durable_files import sync_directory

_DIRECTORY: Final = "checkpoints"
_SUFFIX: Final = ".checkpoint"
_PART: Final = ".part"
_RELEASED: Final = ".released"
_REACHED: Final = ".reached"
_DRAFT: Final = "draft"
_GENERATIONS: Final = 2
_SEAL_BYTES_MAX: Final = 16 * MIB

_log = logging.getLogger("dwd.metastore")


@attrs.frozen
class Checkpoint:
    """One copy of a checkpoint. Its seal is intact; its content has not been verified."""

    path: Path
    seal: CheckpointSeal

    def extract(self, target: Path) -> None:
        """Copy the state store to a new file. Raises CorruptStore if it does not match the seal, and OSError."""
        assemble(self.seal.chain, self._read, target, self.seal.identity.volume)

    def is_intact(self, verifier: PartVerifier) -> bool:
        """Return whether the content on disk matches the seal."""
        chain = self.seal.chain
        is_present = all(os.path.isfile(self.path_of(part)) for part in chain)
        return is_present and verifier.is_intact(self.path.parent, chain, self._read)

    def path_of(self, part: Part) -> Path:
        """Return the file that begins with one of its parts."""
        if part not in self.seal.earlier:
            return self.path
        path = self.path.with_name(f"{part.generation:016d}{_SUFFIX}")
        return path if os.path.exists(path) else path.with_suffix(_PART)

    def _read(self, part: Part) -> Iterator[bytes]:
        return read_from_disk(self.path_of(part), part)


def checkpoint_directory(brick: Path, group: int) -> Path:
    """Return the directory of a group's checkpoints on a brick."""
    return brick / (f"{_DIRECTORY}.{group}" if group else _DIRECTORY)


def checkpoint_files(brick: Path, group: int = 0) -> list[Path]:
    """Return a brick's checkpoint files, oldest first. An unreadable brick has none."""
    try:
        return sorted(path for path in checkpoint_directory(brick, group).glob(f"*{_SUFFIX}") if path.stem.isdecimal())
    except OSError:
        return []


def read_checkpoint(path: Path) -> Checkpoint | None:
    """Read the seal of a checkpoint file; return None if it is damaged. Raises FormatTooNew."""
    try:
        with path.open("rb") as file:
            end = file.seek(-LENGTH_BYTES, os.SEEK_END)
            length = min(int.from_bytes(file.read(), "little"), _SEAL_BYTES_MAX)
            file.seek(end - length)
            return Checkpoint(path, decode_checkpoint_seal(file.read(length)))
    except (OSError, CorruptIdentity):
        return None


def find_checkpoints(bricks: Iterable[Path], identity: VolumeIdentity) -> list[Checkpoint]:
    """Return every copy of this node's checkpoints, newest first. Raises FormatTooNew."""
    found = (read_checkpoint(path) for brick in bricks for path in checkpoint_files(brick, identity.group))
    ours = (identity.volume, identity.node)
    own = [
        checkpoint
        for checkpoint in found
        if checkpoint and (checkpoint.seal.identity.volume, checkpoint.seal.identity.node) == ours
    ]
    return sorted(own, key=lambda checkpoint: -checkpoint.seal.generation)


def _marks(brick: Path, group: int, suffix: str) -> list[Path]:
    try:
        return [path for path in checkpoint_directory(brick, group).glob(f"*{suffix}") if path.stem.isdecimal()]
    except OSError:
        return []


def released_index(bricks: Iterable[Path], group: int) -> LogIndex:
    """Return the highest index that mark_released() has recorded on the readable bricks, or 0."""
    return LogIndex(max((int(path.stem) for brick in bricks for path in _marks(brick, group, _RELEASED)), default=0))


def mark_released(bricks: Iterable[Path], group: int, index: LogIndex) -> None:
    """Record on the bricks with checkpoints that states before `index` may lack segments. Failures are logged."""
    _mark(bricks, group, index, _RELEASED)


def reached_index(bricks: Iterable[Path], identity: VolumeIdentity) -> LogIndex:
    """Return the highest log index that the bricks prove this node to have applied, or 0. Raises FormatTooNew."""
    checkpoints = find_checkpoints(bricks, identity)
    own = {checkpoint.path.parents[1] for checkpoint in checkpoints}
    marks = (int(path.stem) for brick in own for path in _marks(brick, identity.group, _REACHED))
    return LogIndex(max([0, *marks, *(checkpoint.seal.applied for checkpoint in checkpoints)]))


def mark_reached(bricks: Iterable[Path], group: int, index: LogIndex) -> None:
    """Record on the bricks with checkpoints that the state store is durable up to `index`. Failures are logged."""
    _mark(bricks, group, index, _REACHED)


def _mark(bricks: Iterable[Path], group: int, index: LogIndex, suffix: str) -> None:
    for brick in (brick for brick in bricks if checkpoint_files(brick, group)):
        mark = checkpoint_directory(brick, group) / f"{index}{suffix}"
        try:
            earlier = _marks(brick, group, suffix)
            if earlier:
                earlier[0].rename(mark)
            else:
                mark.touch(0o600)
            sync_directory(mark.parent)
        except OSError as error:
            _log.warning("cannot write %s: %s", mark, error.strerror)


def write_checkpoint(
    store: Path,
    identity: VolumeIdentity,
    bricks: Sequence[Path],
    copies: int,
    is_cancelled: Callable[[], bool] | None,
    verifier: PartVerifier | None = None,
) -> tuple[CheckpointSeal, list[str]]:
    """Copy the flushed state store to `copies` of the bricks, on as many different devices as possible.

    With `is_cancelled`, the copy is throttled, and is abandoned once that returns True. Returns the seal and, if fewer
    copies were written than the bricks allow, the reasons. With `verifier`, the copy may be an increment.

    Raises:
        StoreFailed: no copy could be written.
        CorruptStore: the state store is damaged; the earlier checkpoints remain.
    """
    generation = 1 + max(
        (int(path.stem) for brick in bricks for path in checkpoint_files(brick, identity.group)), default=0
    )
    usable = [  # the others are reported as missing bricks
        brick for brick in _spread(bricks) if (superblock := brick_at(brick)) and superblock.volume == identity.volume
    ]
    parents = [] if verifier is None else _continuable(usable, identity, copies, verifier)
    attempts: list[tuple[Sequence[Path], Chain]] = [(usable, ())]
    if parents:
        attempts.insert(0, ([parent.path.parents[1] for parent in parents], parents[0].seal.chain))
    seal, failures = None, list[str]()
    for number, (targets, chain) in enumerate(attempts, generation):
        draft = partial(draft_checkpoint, store, identity, number, chain)
        paths = [checkpoint_directory(brick, identity.group) / f"{number:016d}{_SUFFIX}" for brick in targets]
        written, failures = _write_copies(draft, paths, copies, copy_bytes(store), is_cancelled)
        seal = written or seal
        if not failures:
            break
    if seal is None:
        raise StoreFailed(f"no metadata checkpoint was written: {'; '.join(failures) or 'no brick is available'}")
    _prune(bricks, identity, copies)
    return seal, failures


def _continuable(
    bricks: Sequence[Path], identity: VolumeIdentity, copies: int, verifier: PartVerifier
) -> list[Checkpoint]:
    """Return the copies of the second-newest checkpoint, if they are as safe as those of a new one would be."""
    found = find_checkpoints(bricks, identity)
    older = next((other.seal for other in found if are_independent(other.seal.chain, found[0].seal.chain)), None)
    if older is None or not older.mark or older.identity.key != identity.key:
        return []
    intact = [checkpoint for checkpoint in found if checkpoint.seal == older and checkpoint.is_intact(verifier)]
    holders, best = [checkpoint.path.parents[1] for checkpoint in intact[:copies]], bricks[:copies]
    is_as_safe = len(holders) == len(best) and len(set(map(_device, holders))) >= len(set(map(_device, best)))
    return intact if is_as_safe else []


def _write_copies(
    write_draft: Callable[[Path, CopyThrottle | None], CheckpointSeal],
    paths: Sequence[Path],
    copies: int,
    size: int,
    is_cancelled: Callable[[], bool] | None,
) -> tuple[CheckpointSeal | None, list[str]]:
    first: Checkpoint | None = None
    written, failures = 0, list[str]()
    for path in paths:
        if written == copies or (is_cancelled is not None and is_cancelled()):
            break
        brick, draft = path.parents[1], path.with_name(_DRAFT)
        throttle = None if is_cancelled is None else CopyThrottle(draft, is_cancelled)
        try:
            _prepare(draft, size)
            seal = _duplicate(first, draft, throttle) if first else write_draft(draft, throttle)
            draft.rename(path)
            sync_directory(path.parent)
        except (OSError, BrickFault) as error:
            failures.append(f"{brick}: {error.strerror if isinstance(error, OSError) else error}")
            continue
        finally:
            with suppress(OSError):  # the next checkpoint removes it, or reports the disk's error
                draft.unlink(missing_ok=True)
        first, written = first or Checkpoint(path, seal), written + 1
    return None if first is None else first.seal, failures if written < copies else []


def _device(brick: Path) -> int:
    try:
        return device_of(brick).failure_domain
    except OSError:
        return -1  # writing to it reports the error


def _spread(bricks: Sequence[Path]) -> list[Path]:
    """Order the bricks so that each device appears once before any appears twice."""
    devices: list[int] = []
    ranks: dict[Path, int] = {}
    for brick in bricks:
        device = _device(brick)
        ranks[brick] = devices.count(device)
        devices.append(device)
    return sorted(bricks, key=ranks.__getitem__)


def _prepare(draft: Path, size: int) -> None:
    brick = draft.parent.parent
    draft.unlink(missing_ok=True)
    usage = shutil.disk_usage(brick)
    needed = size + reserve_bytes(usage.total) // 2  # file data stops at the full reserve
    if usage.free < needed:
        raise BrickFault(f"{usage.free // MIB} MiB are free, but {needed // MIB + 1} MiB are needed")
    if not draft.parent.is_dir():
        draft.parent.mkdir(mode=0o700)
        sync_directory(brick)


def draft_checkpoint(
    store: Path, identity: VolumeIdentity, generation: int, chain: Chain, draft: Path, throttle: CopyThrottle | None
) -> CheckpointSeal:
    """Write a verified checkpoint, as an increment of `chain` if possible. Raises BrickFault, CorruptStore, OSError."""
    try:
        *earlier, own = draft_part(store, identity.volume, draft, chain, generation, throttle)
    except CorruptStore as failure:  # SQLite does not say which of the two files failed
        raise BrickFault(str(failure)) from failure
    if not (earlier or has_intact_rows(draft, throttled=throttle is not None)):
        raise CorruptStore(f"{store} has a damaged row; stop the daemon and run `dwd recover`")
    seal = CheckpointSeal(
        generation, own.applied, own.taken, own.length, own.digest, identity, own.mark, tuple(earlier)
    )
    with draft.open("ab") as file:
        sealed = encode_checkpoint_seal(seal)
        file.write(sealed + len(sealed).to_bytes(LENGTH_BYTES, "little"))
        file.flush()
        os.fdatasync(file.fileno())
    return seal


def _duplicate(source: Checkpoint, draft: Path, throttle: CopyThrottle | None) -> CheckpointSeal:
    draft.touch(0o600)
    with source.path.open("rb") as file, draft.open("wb") as copy:
        while data := file.read(SYNC_BYTES):
            copy.write(data)
            copy.flush()
            if throttle is not None and throttle():
                raise BrickFault("the copy was canceled")
        os.fdatasync(copy.fileno())
    return source.seal


def _prune(bricks: Sequence[Path], identity: VolumeIdentity, copies: int) -> None:
    retained, group = list(_retained(find_checkpoints(bricks, identity), copies)), identity.group
    kept = {checkpoint.path for checkpoint in retained}
    needed = {checkpoint.path_of(part) for checkpoint in retained for part in checkpoint.seal.earlier}
    files = [path for brick in bricks for path in (*checkpoint_files(brick, group), *_marks(brick, group, _PART))]
    for path in (path for path in files if path not in kept):
        try:
            if path not in needed:
                path.unlink()
            elif path.suffix != _PART:
                path.rename(path.with_suffix(_PART))
        except OSError as error:
            _log.warning("cannot delete the old checkpoint %s: %s", path, error.strerror)


def _retained(newest_first: Sequence[Checkpoint], copies: int) -> Iterator[Checkpoint]:
    """Yield the two newest generations, and older ones on other bricks while too few bricks have a checkpoint.

    A generation from before a key rotation does not count among the newest, because the old root key opens it.
    """
    current = (
        checkpoint for checkpoint in newest_first if checkpoint.seal.identity.key == newest_first[0].seal.identity.key
    )
    generations = sorted({checkpoint.seal.generation for checkpoint in current})[-_GENERATIONS:]
    holders: set[Path] = set()
    for checkpoint in newest_first:
        if checkpoint.seal.generation in generations or (
            len(holders) < copies and checkpoint.path.parent not in holders
        ):
            holders.add(checkpoint.path.parent)
            yield checkpoint
