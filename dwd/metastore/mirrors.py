"""Management of an open volume's metadata mirrors: selection, creation, verification and removal.

A mirror becomes active only when its snapshot and the log after it are durable, and the new mirror set has been written
to the data directory and to every online brick. Methods that block are marked as such.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from dwd.bricks.io.identity import examine_superblock, forget_cached_superblock, load_superblock
from dwd.codec.mirror_set import MirrorSet
from dwd.codec.volume_identity import VolumeIdentity
from dwd.host.data_dir import DataDirectory
from dwd.host.devices import device_of
from dwd.host.disk_thread import DiskThread
from dwd.metastore.discovery import DiscoveredVolume
from dwd.metastore.mirror import MirrorDirectory, brick_at, read_set
from dwd.metastore.wal_file import FileWal, begin_wal
from dwd.metastore.wal_mirrored import MirroredWal
from dwd.model.errors import BrickFault, CorruptStore, DwError, StoreFailed, WalFault
from dwd.model.ids import BrickId
from dwd.model.units import MIB, div_ceil
from dwd.placement.mirrors import MirrorCount, choose_mirrors
from dwd.ports import MetadataCorruption, MirrorPlan

_LOG_BYTES_MIN: Final = 64 * MIB  # a new snapshot is due when a mirror's log exceeds this and half the store size
_ROOM_BYTES: Final = 32 * MIB  # free space that a new mirror needs in addition to two snapshots
_REST_S: Final = 10.0  # delay before a failed brick is retried
_ANSWER_S_MAX: Final = 10.0  # a brick that takes longer for a small operation is considered offline
_FILL_S_MAX: Final = 60.0  # timeout for a new log, and for a snapshot in addition to its copy time
_COPY_BYTES_S_MIN: Final = 4 * MIB  # minimum throughput of a healthy disk

_Result = TypeVar("_Result")

_log = logging.getLogger("dwd.metastore")


class MetadataMirrors:
    """The metadata mirrors of a volume. Implements ports.Mirrors."""

    def __init__(
        self,
        folder: DataDirectory,
        found: DiscoveredVolume,
        wal: MirroredWal,
        locks: dict[BrickId, int],
        wanted: int | None,
    ) -> None:
        """`locks` holds the mirror locks already taken. `wanted` is the mirror count; None keeps the stored one."""
        newest = found.newest
        self._folder = folder
        self._identity = found.identity
        self._wal = wal
        self._locks = locks
        self._said = newest  # the mirror set recorded on disk
        self._wanted = wanted if wanted is not None or newest is None else newest.wanted
        self._losses = 0  # brick failures that the strongest policy tolerates
        self._resting: dict[BrickId, float] = {}
        self._joining: dict[BrickId, tuple[int, bytes, FileWal | None]] = {}
        self._lost: dict[BrickId, str] = {}
        self._crowded: frozenset[BrickId] = frozenset()  # would be mirrors if they had enough free space
        self._room_wanted = 0
        self._devices: int | None = None
        self._copying: dict[BrickId, DiskThread] = {}  # snapshots are slow and must not delay log writes
        self._changing = threading.Lock()
        wal.publish_with(self._publish)
        wal.lost = self._note_lost

    @property
    def problems(self) -> tuple[str, ...]:
        """The mirror problems to show in the status report."""
        missing = self._number - len(self._wal.counting)
        if missing <= 0:
            return ()
        crowded = self._crowded  # the original cause of their loss no longer applies
        lost = [(brick, reason) for brick, reason in sorted(self._lost.items()) if brick not in crowded]
        said = [f"brick {brick} lost its metadata mirror: {reason}" for brick, reason in lost]
        if crowded or self._wanted is not None:
            wanting = f"metadata is mirrored on {len(self._wal.counting)} bricks, but the target is {self._number}"
            said.append(f"{wanting}{self._say_crowded(crowded)}")
        return tuple(said)

    def count(self) -> MirrorCount:
        """Return the current, target and possible number of mirrors."""
        return MirrorCount(len(self._wal.counting), self._number, self._wanted is not None, self._devices)

    def _say_crowded(self, crowded: Collection[BrickId]) -> str:
        if not crowded:
            return ""
        named = ", ".join(f"brick {brick}" for brick in sorted(crowded))
        room = div_ceil(self._room_wanted, MIB)
        return (
            f"; not enough free space for a mirror ({room} MiB) on {named}: free some space, or add a brick on "
            "another device"
        )

    @property
    def _number(self) -> int:
        return max(self._identity.protection.m, self._losses) + 1 if self._wanted is None else self._wanted

    # ---- the active mirror set ----

    def begin(self, lost: Mapping[BrickId, str]) -> None:
        """Rewrite the mirror set if opening the volume changed it or a crash left stale copies. Blocks."""
        self._lost.update(lost)
        said = self._said
        if said is None and self._wanted is None:
            return
        known = [read_set(self._folder.set), *(folder.read_set() for folder in self._here().values())]
        if said is None or said != self._as_set(said.generation) or any(found != said for found in known):
            self._change()

    def identity_changed(self, identity: VolumeIdentity) -> None:
        """Write the new volume identity to the mirrors. Blocks. Raises StoreFailed."""
        self._identity = identity
        if self._said is not None:
            self._change()

    def _change(self) -> None:
        for brick in self._publish():
            self._wal.drop(brick, "the mirror set could not be written to the brick")

    def _publish(self) -> Collection[BrickId]:
        """Write a new generation of the mirror set everywhere; return the active mirrors where that failed."""
        with self._changing:
            said = self._as_set(1 if self._said is None else self._said.generation + 1)
            self._folder.put_set(said)
            written = {brick for brick, folder in self._here().items() if self._write_set(brick, folder, said)}
            self._said = said
            return set(said.bricks) - written

    def _as_set(self, generation: int) -> MirrorSet:
        return MirrorSet(generation, tuple(sorted(self._wal.counting)), self._wanted, self._identity)

    def _write_set(self, brick: BrickId, folder: MirrorDirectory, said: MirrorSet) -> bool:
        def write() -> None:
            self._lock(brick, folder)
            folder.write_set(said)

        try:
            self._wal.thread_of(brick).call(write, _ANSWER_S_MAX)
        except DwError as failure:
            _log.warning("could not write the metadata mirror set to brick %d: %s", brick, failure)
            return False
        return True

    def _lock(self, brick: BrickId, folder: MirrorDirectory) -> None:
        """Lock a brick's mirror unless it is already locked. A recreated directory has a new lock file."""
        held = self._locks.get(brick)
        if held is not None and folder.is_locked_by(held):
            return
        self._locks[brick] = folder.lock()
        if held is not None:
            os.close(held)

    # ---- planning ----

    def survey(self, losses: int) -> MirrorPlan:
        """Probe every brick, drop mirrors that have disappeared, and return a plan. Blocks.

        `losses` is the number of brick failures that the strongest directory or file policy tolerates.

        Raises:
            WalFault, StoreFailed: the local log or state store is gone; the process must exit to restore it from a
            mirror.
        """
        self._losses = losses
        if self._wal.counting:
            self._wal.own.check_there()
            self._check_store()
        here = self._here()
        self._check_followers(here)
        counting, following = self._wal.counting, self._wal.following
        self._tidy(here, following)
        self._room_wanted = 2 * self._store_bytes() + _ROOM_BYTES
        able, crowded = self._able(here, counting)
        self._devices = len({*able.values(), *crowded.values()} - {self._folder.disk})
        chosen = self._choose(able, counting)
        self._crowded = frozenset(
            brick for brick, device in crowded.items() if brick in self._choose({**able, brick: device}, able)
        )
        return MirrorPlan(
            leave=tuple(sorted(following.difference(chosen))),
            join=tuple(brick for brick in chosen if brick not in following),
            renew=tuple(b for b in chosen if b in counting and not self._rests(b) and self._has_long_log(b)),
        )

    def _choose(self, devices: Mapping[BrickId, int], kept: Collection[BrickId]) -> list[BrickId]:
        own = self._folder.disk
        return choose_mirrors(devices, own, kept, self._number, forced=self._wanted is not None)

    def _able(
        self, here: Mapping[BrickId, MirrorDirectory], counting: Collection[BrickId]
    ) -> tuple[dict[BrickId, int], dict[BrickId, int]]:
        """Return the eligible bricks and those short of free space, each mapped to its device."""
        able: dict[BrickId, int] = {}
        crowded: dict[BrickId, int] = {}
        for brick, folder in here.items():
            path = folder.path.parent
            with suppress(OSError):  # disappeared since the probe; the next probe detects it
                if brick not in counting and not self._has_room(path):
                    crowded[brick] = device_of(path).failure_domain
                elif brick in counting or not self._rests(brick):
                    able[brick] = device_of(path).failure_domain
        return able, crowded

    def _rests(self, brick: BrickId) -> bool:
        return self._resting.get(brick, 0) > time.monotonic()

    def _paths(self) -> dict[BrickId, Path]:
        return {place.id: self._folder.brick(place.path) for place in self._identity.bricks}

    def _here(self) -> dict[BrickId, MirrorDirectory]:
        """Return the metadata directories of the online bricks."""
        return {
            brick: MirrorDirectory.of(path, self._identity.group)
            for brick, path in self._paths().items()
            if self._is_here(brick, path)
        }

    def _is_here(self, brick: BrickId, path: Path) -> bool:
        with suppress(BrickFault):  # the disk is unresponsive
            found = self._wal.thread_of(brick).call(lambda: brick_at(path), _ANSWER_S_MAX)
            return found is not None and (found.volume, found.brick) == (self._identity.volume, brick)
        return False

    def _check_followers(self, here: Mapping[BrickId, MirrorDirectory]) -> None:
        for brick in self._wal.counting:
            try:
                if brick not in here:
                    raise BrickFault("the brick is offline")
                here[brick].check_there()
                copy = self._wal.copy_of(brick)
                if copy is not None:
                    copy.check_there()
            except DwError as failure:
                self._wal.drop(brick, str(failure))
        if self._said is not None and set(self._said.bricks) != self._wal.counting:
            self._wal.sync()  # also persists the mirror set

    def _tidy(self, here: Mapping[BrickId, MirrorDirectory], following: Collection[BrickId]) -> None:
        """Update the mirror set on bricks that were offline, and delete their stale mirrors."""
        said = self._said
        for brick, folder in here.items():
            if said is None or brick in following:
                continue
            if folder.read_set() != said and not self._write_set(brick, folder, said):
                continue
            if not folder.is_clear():
                _log.info("removed a stale metadata mirror from brick %d", brick)
                self._clear(brick, folder)

    def _clear(self, brick: BrickId, folder: MirrorDirectory) -> None:
        try:
            self._wal.thread_of(brick).call(folder.clear, _ANSWER_S_MAX)
        except DwError as failure:
            _log.warning("%s", failure)

    def _has_room(self, path: Path) -> bool:
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize >= self._room_wanted

    def _has_long_log(self, brick: BrickId) -> bool:
        copy = self._wal.copy_of(brick)
        return copy is not None and copy.file_bytes > max(_LOG_BYTES_MIN, self._store_bytes() // 2)

    def _store_bytes(self) -> int:
        self._check_store()
        return self._folder.store.stat().st_size

    def _check_store(self) -> None:
        if not self._folder.store.exists():
            raise StoreFailed(f"{self._folder.store} disappeared while in use")

    # ---- corruption checks ----

    def verify(self, *, mend: bool) -> list[MetadataCorruption]:
        """Verify the superblock and mirror of every online brick. Blocks, but log writes continue."""
        found: list[MetadataCorruption] = []
        for brick, folder in self._here().items():
            found += self._verify_superblock(brick, folder.path.parent, mend=mend)
            found += self._verify_mirror(brick, folder, mend=mend)
        if mend and any(rot.what == "mirror" for rot in found):
            self._change()  # also rewrites the mirror set
        return found

    def _verify_superblock(self, brick: BrickId, path: Path, *, mend: bool) -> list[MetadataCorruption]:
        def examine() -> list[str]:
            forget_cached_superblock(path)
            _, damaged = examine_superblock(path)
            if damaged and mend:
                load_superblock(path)
            return [f"{path / copy}: {reason}" for copy, reason in damaged.items()]

        try:
            details = self._wal.thread_of(brick).call(examine, _ANSWER_S_MAX)
        except (DwError, OSError) as failure:  # the disk may have failed since the probe
            details = [str(failure)]
        return [MetadataCorruption(brick, "superblock", detail) for detail in details]

    def _verify_mirror(self, brick: BrickId, folder: MirrorDirectory, *, mend: bool) -> Iterator[MetadataCorruption]:
        copy, volume = self._wal.copy_of(brick), self._identity.volume
        if copy is None:
            return

        def read() -> bool:
            folder.verify_snapshot(volume)
            folder.verify_log(volume, copy.first_sequence, copy.synced_sequence)
            return folder.has_sound_set()

        length = self._store_bytes() + copy.file_bytes  # outside the try: a missing store must not drop a mirror
        try:
            knows_the_set = self._beside_the_log(brick, read, length)
        except (DwError, OSError) as failure:
            if mend:
                self._wal.drop(brick, str(failure))
                self._resting.pop(brick, None)  # rejoin at once: redundancy is reduced until then
            yield MetadataCorruption(brick, "mirror", str(failure))
            return
        if not knows_the_set:
            yield MetadataCorruption(brick, "mirror", f"{folder.path}: the mirror set is damaged or missing")

    # ---- plan steps ----

    def leave(self, brick: BrickId) -> None:
        """Retire a mirror that is no longer needed."""
        _log.info("brick %d is no longer a metadata mirror", brick)
        self._wal.release(brick)
        self._lost.pop(brick, None)

    def begin_joining(self, brick: BrickId, cut: bytes) -> None:
        """Start queuing records for a new mirror; the record `cut` replaces all earlier ones. Never blocks."""
        self._joining[brick] = (self._wal.queue(brick), cut, None)

    def fill(self, brick: BrickId) -> bool:
        """Create the new mirror's log and write the queued records. Blocks. Returns False if the join is aborted."""
        joining = self._joining[brick]
        first, cut, _ = joining
        folder = MirrorDirectory.of(self._paths()[brick], self._identity.group)

        def go_on() -> None:
            if self._joining.get(brick) is not joining:
                raise BrickFault("the mirror's creation was aborted")

        def begin() -> FileWal:
            self._lock(brick, folder)
            folder.clear()
            wal = begin_wal(folder.wal, self._identity.volume, first)
            try:
                wal.append(cut)
                go_on()
                self._wal.fill(brick, wal)
                go_on()
            except DwError:
                wal.abandon()
                raise
            return wal

        try:
            self._joining[brick] = (first, cut, self._wal.thread_of(brick).call(begin, _FILL_S_MAX))
        except DwError as failure:
            self._give_up(brick, str(failure))
            return False
        return True

    def follow(self, brick: BrickId) -> bool:
        """Start sending every record to the new mirror. Returns False if the join is aborted."""
        _, _, wal = self._joining[brick]
        if wal is not None and self._wal.follow(brick, wal):
            del self._joining[brick]
            return True
        self._give_up(brick, "it could not keep up with the log")
        return False

    def _give_up(self, brick: BrickId, reason: str) -> None:
        _log.error("brick %d cannot become a metadata mirror: %s", brick, reason)
        self._wal.give_up(brick)
        _, _, wal = self._joining.pop(brick)
        if wal is not None:
            wal.abandon()
        self._note_lost(brick, reason)

    def admit(self, brick: BrickId) -> None:
        """Write a snapshot of the flushed state to the new mirror, then activate the mirror. Blocks."""
        try:
            self._take_snapshot(brick)
        except (BrickFault, CorruptStore) as failure:
            self._wal.drop(brick, str(failure))
            return
        if self._wal.admit(brick):
            self._lost.pop(brick, None)
            _log.info("brick %d is now a metadata mirror", brick)

    def renew(self, brick: BrickId, position: int) -> None:
        """Take a new snapshot, then truncate the mirror's log before record `position`. Blocks.

        If the snapshot fails, the mirror is kept: its old snapshot and its log are intact, and the cause may be an
        unreadable state store file.
        """
        copy = self._wal.copy_of(brick)
        if copy is None:
            return
        try:
            self._take_snapshot(brick)
        except (BrickFault, CorruptStore) as failure:
            _log.error("the metadata mirror on brick %d could not take a new snapshot: %s", brick, failure)
            self._resting[brick] = time.monotonic() + _REST_S
            return
        try:
            copy.forget_before(position)
        except WalFault as failure:
            self._wal.drop(brick, str(failure))

    def _take_snapshot(self, brick: BrickId) -> None:
        folder, volume = MirrorDirectory.of(self._paths()[brick], self._identity.group), self._identity.volume
        self._beside_the_log(brick, lambda: folder.take_snapshot(self._folder.store, volume), self._store_bytes())

    def _beside_the_log(self, brick: BrickId, work: Callable[[], _Result], length: int) -> _Result:
        """Run `work` on the brick's snapshot thread, with a timeout scaled to `length` bytes.

        Raises BrickFault on timeout, and any error that `work` raises.
        """
        thread = self._copying.setdefault(brick, DiskThread(f"snapshot-{brick}"))
        return thread.call(work, _FILL_S_MAX + length / _COPY_BYTES_S_MIN)

    def _note_lost(self, brick: BrickId, reason: str) -> None:
        self._lost[brick] = reason
        self._resting[brick] = time.monotonic() + _REST_S
