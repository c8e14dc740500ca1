"""Brick identity: the superblock, written in two copies when the brick is created.

A damaged copy is rewritten from the intact one, but a page written by a newer version is never overwritten. Only an
empty directory can become a brick.
"""

import os
import secrets
import time
from pathlib import Path
from typing import Final

from dwd.codec.page import PAGE_BYTES
from dwd.codec.superblock import Superblock, decode_superblock, encode_superblock
from dwd.model.errors import BrickFault, FormatTooNew, NoSpace, VolumeMismatch, is_exhaustion
from dwd.model.escaping import shown_name
from dwd.model.ids import BrickId, VolumeId
from dwd.storage.bricks.io.faults import brick_error, brick_errors
from dwd.system.host.durable_files import (
    create_file,
    forget_cached,
    make_directories,
    replace_file,
    sync_directory,
    sync_names,
)

SHARDS: Final = "shards"
SHARD_DIRECTORIES: Final = 256

SUPERBLOCK: Final = "superblock"
_COPIES: Final = (SUPERBLOCK, "superblock.copy")
_PROBE: Final = "probe"
_DIRECTORY_MODE: Final = 0o700
# Entries found on an empty disk or left by an interrupted creation
_NOT_FOREIGN: Final = frozenset({"lost+found", *(copy + ".new" for copy in _COPIES)})


def shard_directory(number: int) -> str:
    """Return the name of one of the 256 directories over which shards are spread."""
    return f"{number:02x}"


def make_brick(path: Path, volume: VolumeId, brick: BrickId) -> None:
    """Create a brick in a missing or empty directory.

    Calling this again with the same identity completes an interrupted creation.

    Raises:
        VolumeMismatch: the directory holds a different brick or other files.
        BrickFault, NoSpace: the directory cannot be written.
    """
    with brick_errors(path, "create the brick"):
        make_directories(path)
        sync_names(path)
        names = set(os.listdir(path)) - _NOT_FOREIGN
    if not names.isdisjoint(_COPIES):
        _check_identity(path, load_superblock(path), volume, brick)
    elif names:
        raise _not_empty(path, names)
    else:
        page = encode_superblock(Superblock(volume, brick, secrets.token_bytes(16), time.time_ns()))
        with brick_errors(path, "create the brick"):
            for copy in _COPIES:
                replace_file(path / copy, page)
    _make_shard_directories(path)


def check_unused(path: Path) -> None:
    """Check that a directory is missing or empty, so that it can become a brick. Read-only.

    Raises:
        VolumeMismatch: the directory holds a brick or other files.
        BrickFault: the directory cannot be listed.
    """
    if not path.exists():
        return
    with brick_errors(path, "create the brick"):
        names = set(os.listdir(path)) - _NOT_FOREIGN
    if names:
        raise _not_empty(path, names)


def _not_empty(path: Path, names: set[str]) -> VolumeMismatch:
    examples = ", ".join(shown_name(os.fsencode(name)) for name in sorted(names)[:3])
    return VolumeMismatch(
        f"brick {path}: the directory is not empty (it contains {examples}); specify an empty or new directory"
    )


def check_brick(path: Path, volume: VolumeId, brick: BrickId) -> Superblock:
    """Check that a directory holds this brick and is writable, and return its superblock.

    Raises:
        VolumeMismatch: the directory holds a different brick.
        BrickFault: the brick is missing, damaged or read-only.
        FormatTooNew: the brick was created by a newer version.
    """
    superblock = load_superblock(path)
    _check_identity(path, superblock, volume, brick)
    _probe(path)
    _make_shard_directories(path)
    return superblock


def probe_brick(path: Path, expected: Superblock) -> None:
    """Check that a directory still holds the brick that was opened there. Read-only.

    One intact copy of the superblock is enough.

    Raises:
        VolumeMismatch: the directory now holds a different brick.
        BrickFault: the brick is missing or unreadable.
    """
    with brick_errors(path, "access its directory"):
        exists = (path / SHARDS).is_dir()
    if not exists:
        raise BrickFault(f"brick {path}: the directory or its shards are missing; mount its disk or replace the brick")
    problems = []
    for copy in _COPIES:
        try:
            found = _read_copy(path / copy)
        except (OSError, BrickFault, FormatTooNew) as error:
            _raise_exhaustion(path, error)
            problems.append(f"{copy}: {error}")
            continue
        if found == expected:
            return
        raise VolumeMismatch(
            f"brick {path}: expected {expected}, but found a different brick ({found}); mount the correct disk"
        )
    raise BrickFault(f"brick {path}: no superblock ({'; '.join(problems)}); mount its disk or replace the brick")


def load_superblock(path: Path) -> Superblock:
    """Read both copies of the superblock, and repair a damaged one from the other."""
    superblock, damaged = examine_superblock(path)
    for copy in damaged:
        _repair(path, copy, superblock)
    return superblock


def examine_superblock(path: Path) -> tuple[Superblock, dict[str, str]]:
    """Return the superblock and, by file name, the problem with any damaged copy. Read-only."""
    with brick_errors(path, "access its directory"):  # even stat fails on a dead disk
        exists = path.is_dir()
    if not exists:
        raise BrickFault(
            f"brick {path}: no such directory; mount its disk or, if it was renamed, link this path to the new one "
            "with `ln -s` and restart the daemon"
        )
    good: list[Superblock] = []
    damaged: dict[str, str] = {}
    for copy in _COPIES:
        try:
            good.append(_read_copy(path / copy))
        except FileNotFoundError:
            damaged[copy] = "is missing"
        except OSError as error:
            _raise_exhaustion(path, error)
            damaged[copy] = f"cannot be read: {error.strerror}"
        except BrickFault as fault:
            damaged[copy] = str(fault)
        except FormatTooNew as refusal:
            raise FormatTooNew(
                f"brick {path}: {copy}: {refusal}; use the version that created it, or a newer one"
            ) from None
    if not good:
        reasons = "; ".join(f"{copy}: {reason}" for copy, reason in damaged.items())
        raise BrickFault(f"brick {path}: no superblock ({reasons}); check that the brick's disk is mounted here")
    if good[0] != good[-1]:
        raise VolumeMismatch(
            f"brick {path}: its superblocks disagree ({good[0]} and {good[-1]}); restore the correct one"
        )
    return good[0], damaged


def forget_cached_superblock(path: Path) -> None:
    """Drop both copies of the superblock from the page cache, so that the next read hits the disk."""
    for copy in _COPIES:
        forget_cached(path / copy)


def _raise_exhaustion(path: Path, error: Exception) -> None:
    if isinstance(error, OSError) and is_exhaustion(error):
        raise brick_error(path, "read its superblock", error) from error


def _read_copy(path: Path) -> Superblock:
    with path.open("rb") as file:
        return decode_superblock(file.read(PAGE_BYTES + 1))


def _repair(path: Path, copy: str, superblock: Superblock) -> None:
    try:
        with brick_errors(path, f"rewrite {copy}"):
            replace_file(path / copy, encode_superblock(superblock))
    except NoSpace:
        return  # one intact copy is enough, and a full brick must still open


def _check_identity(path: Path, found: Superblock, volume: VolumeId, brick: BrickId) -> None:
    if (found.volume, found.brick) != (volume, brick):
        raise VolumeMismatch(
            f"brick {path}: found {found}, but expected brick {brick} of volume {volume.hex()}; mount the correct "
            "disk or specify the correct directory"
        )


def _probe(path: Path) -> None:
    probe = path / f"{_PROBE}.{secrets.token_hex(8)}"  # unique name: the brick may be opened concurrently
    try:
        with brick_errors(path, "write to it"):
            for leftover in path.glob(f"{_PROBE}*"):
                leftover.unlink(missing_ok=True)
            create_file(probe, [b"written at opening, to see that the brick is writable"])
            probe.unlink(missing_ok=True)
    except NoSpace:
        return  # a full brick must open, or nothing could be deleted from it


def _make_shard_directories(path: Path) -> None:
    shards = path / SHARDS
    with brick_errors(path, "create its shard directories"):
        wanted = {shard_directory(number) for number in range(SHARD_DIRECTORIES)}
        make_directories(shards)
        missing = wanted.difference(os.listdir(shards))
        for name in missing:
            (shards / name).mkdir(mode=_DIRECTORY_MODE, exist_ok=True)  # a concurrent open may create them too
        if missing:
            sync_directory(shards)
