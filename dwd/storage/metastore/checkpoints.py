"""Metadata checkpoints: copies of the state store in BRICK/checkpoints/GENERATION.checkpoint.

A checkpoint (dwd.codec.checkpoint) gets its name only when it is complete and durable, and older generations are
deleted only afterward. An empty file INDEX.released beside them records that states before that log index may refer to
segments that were removed for lack of space, and INDEX.reached records how far the state store has come. All functions
block.
"""

import logging
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import attrs
from blake3 import blake3

from dwd.codec.checkpoint import LENGTH_BYTES, CheckpointSeal, decode_checkpoint_seal, encode_checkpoint_seal
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BrickFault, CorruptIdentity, CorruptStore, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.units import MIB
from dwd.placement.capacity import reserve_bytes
from dwd.storage.metastore.copy_throttle import SYNC_BYTES, CopyThrottle
from dwd.storage.metastore.mirror import brick_at
from dwd.storage.metastore.sqlite_snapshot import copy_bytes, copy_state, has_intact_rows
from dwd.system.host.devices import device_of
from dwd.system.host.durable_files import forget_cached, sync_directory

_DIRECTORY: Final = "checkpoints"
_SUFFIX: Final = ".checkpoint"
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
        with self.path.open("rb") as file, target.open("xb") as copy:
            self._verify(file, copy.write)

    def is_intact(self) -> bool:
        """Return whether the content on disk matches the seal."""
        forget_cached(self.path)
        try:
            with self.path.open("rb") as file:
                self._verify(file, len)
        except (OSError, CorruptStore):
            return False
        return True

    def _verify(self, file: BinaryIO, consume: Callable[[bytes], object]) -> None:
        hasher = blake3()
        while data := file.read(min(SYNC_BYTES, self.seal.length - file.tell())):
            hasher.update(data)
            consume(data)
        if hasher.digest() != self.seal.digest:
            raise CorruptStore("the content does not match its checksum")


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
    store: Path, identity: VolumeIdentity, bricks: Sequence[Path], copies: int, is_cancelled: Callable[[], bool] | None
) -> tuple[CheckpointSeal, list[str]]:
    """Copy the flushed state store to `copies` of the bricks, on as many different devices as possible.

    With `is_cancelled`, the copy is throttled, and is abandoned once that returns True. Returns the seal and, if fewer
    copies were written than the bricks allow, the reasons.

    Raises:
        StoreFailed: no copy could be written.
        CorruptStore: the state store is damaged; the earlier checkpoints remain.
    """
    generation = 1 + max(
        (int(path.stem) for brick in bricks for path in checkpoint_files(brick, identity.group)), default=0
    )
    size = copy_bytes(store)
    first: Checkpoint | None = None
    written, failures = 0, list[str]()
    for brick in _spread(bricks):
        if written == copies or (is_cancelled is not None and is_cancelled()):
            break
        if (superblock := brick_at(brick)) is None or superblock.volume != identity.volume:
            continue  # reported as a missing brick
        directory = checkpoint_directory(brick, identity.group)
        draft, path = directory / _DRAFT, directory / f"{generation:016d}{_SUFFIX}"
        throttle = None if is_cancelled is None else CopyThrottle(draft, is_cancelled)
        try:
            _prepare(draft, size)
            seal = (
                _duplicate(first, draft, throttle)
                if first
                else draft_checkpoint(store, draft, identity, generation, throttle)
            )
            draft.rename(path)
            sync_directory(path.parent)
        except (OSError, BrickFault) as error:
            failures.append(f"{brick}: {error.strerror if isinstance(error, OSError) else error}")
            continue
        finally:
            with suppress(OSError):  # the next checkpoint removes it, or reports the disk's error
                draft.unlink(missing_ok=True)
        first, written = first or Checkpoint(path, seal), written + 1
    if first is None:
        raise StoreFailed(f"no metadata checkpoint was written: {'; '.join(failures) or 'no brick is available'}")
    _prune(bricks, identity, copies)
    return first.seal, failures if written < copies else []


def _spread(bricks: Sequence[Path]) -> list[Path]:
    """Order the bricks so that each device appears once before any appears twice."""
    devices: list[int] = []
    ranks: dict[Path, int] = {}
    for brick in bricks:
        try:
            device = device_of(brick).failure_domain
        except OSError:
            device = -1  # writing to it reports the error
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
    store: Path, draft: Path, identity: VolumeIdentity, generation: int, throttle: CopyThrottle | None
) -> CheckpointSeal:
    """Write a verified copy of the flushed state store and its seal. Raises BrickFault, CorruptStore, OSError."""
    taken = time.time_ns()
    draft.touch(0o600)
    try:
        applied = copy_state(store, draft, throttle)
    except CorruptStore as failure:  # SQLite does not say which of the two files failed
        raise BrickFault(str(failure)) from failure
    if not has_intact_rows(draft, throttled=throttle is not None):
        raise CorruptStore(f"{store} has a damaged row; stop the daemon and run `dwd recover`")
    with draft.open("r+b") as file:
        hasher = blake3()
        while data := file.read(SYNC_BYTES):
            hasher.update(data)
        seal = CheckpointSeal(generation, applied, taken, file.tell(), hasher.digest(), identity)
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
    kept = {checkpoint.path for checkpoint in _retained(find_checkpoints(bricks, identity), copies)}
    for path in (path for brick in bricks for path in checkpoint_files(brick, identity.group) if path not in kept):
        try:
            path.unlink()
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
