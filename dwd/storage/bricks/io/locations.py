"""The locations of this node's bricks, as recorded in the data directory's identity and its mirrors.

A directory is initialized as a brick before the identity refers to it, and each change is atomic. All methods block and
must not be called concurrently, except for raise_version() and set_key().
"""

import os
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from dwd.codec.volume_identity import BrickLocation, VolumeIdentity, written_path
from dwd.codec.wrapped_key import WrappedKey
from dwd.model.combinations import Combination
from dwd.model.errors import BadConfig, VolumeMismatch
from dwd.model.ids import BrickId
from dwd.storage.bricks.io.directory import create_brick
from dwd.storage.bricks.io.identity import check_unused
from dwd.storage.bricks.io.moved import moved_bricks_advice
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.mountinfo import is_on_mount


class BrickLocations:
    """The bricks listed in a data directory's identity."""

    def __init__(
        self,
        data_dir: DataDirectory,
        identity: VolumeIdentity,
        changed: Callable[[VolumeIdentity], None],
        *,
        witness: bool = False,
    ) -> None:
        """Manage the bricks in `identity`, calling `changed` after each new identity is stored."""
        self._data_dir = data_dir
        self._identity = identity
        self._changed = changed
        self._witness = witness
        self._write_lock = threading.Lock()

    @property
    def identity(self) -> VolumeIdentity:
        """The current identity."""
        return self._identity

    def path(self, id_: BrickId) -> Path:
        """Return a brick's directory. Raises BadConfig if this node has no such brick."""
        return self._data_dir.brick(self._location(id_).path)

    def check_addition(self, path: Path) -> None:
        """Raise if add_place() would reject this directory. Changes nothing."""
        self._check_free(path)
        check_unused(path)

    def add_place(self, path: Path, id_: BrickId) -> BrickLocation:
        """Create a brick in a missing or empty directory, with an ID that the volume has never used.

        Raises:
            BadConfig: the ID or the directory is in use, or the parent directory is missing.
            VolumeMismatch: the directory already holds a brick or other files.
            BrickFault, NoSpace: the directory cannot be written.
        """
        if any(location.id == id_ for location in self._identity.bricks):
            raise BadConfig(f"brick {id_} already exists")
        self._check_free(path)
        return self._make(path, id_, self._identity.bricks)

    def check_replacement(self, id_: BrickId, path: Path) -> None:
        """Raise if replace_place() would reject these arguments. Changes nothing."""
        self._check_free(path, unless=self._location(id_))
        check_unused(path)

    def replace_place(self, id_: BrickId, path: Path) -> BrickLocation:
        """Recreate a brick, initially without shards, in a missing or empty directory.

        Raises:
            BadConfig: there is no such brick, the directory belongs to another brick, or its parent is missing.
            VolumeMismatch: the directory already holds a brick or other files.
            BrickFault, NoSpace: the directory cannot be written.
        """
        before = self._location(id_)
        self._check_free(path, unless=before)
        return self._make(path, id_, tuple(location for location in self._identity.bricks if location.id != id_))

    def drop_place(self, id_: BrickId) -> None:
        """Remove a brick from the identity, leaving its directory untouched. Raises BadConfig if unknown."""
        self._location(id_)
        self._put(tuple(location for location in self._identity.bricks if location.id != id_))

    def raise_version(self, version: int) -> None:
        """Durably bar releases that lack a cluster version from the directory and its mirrors. Raises StoreFailed."""
        with self._write_lock:
            if version > self._identity.version:
                self._store(msgspec.structs.replace(self._identity, version=version))

    def set_key(self, key: WrappedKey) -> None:
        """Durably replace the wrapped volume key in the directory and its mirrors. Raises StoreFailed."""
        with self._write_lock:
            self._store(msgspec.structs.replace(self._identity, key=key))

    def _make(self, path: Path, id_: BrickId, other_bricks: tuple[BrickLocation, ...]) -> BrickLocation:
        check_unused(path)
        location = BrickLocation(id_, self._path_to_store(path))
        create_brick(path, self._identity.volume, id_).close()
        self._put((*other_bricks, location))
        return location

    def _put(self, locations: tuple[BrickLocation, ...]) -> None:
        locations = tuple(sorted(locations, key=lambda location: location.id))
        with self._write_lock:
            self._store(msgspec.structs.replace(self._identity, bricks=locations))

    def _store(self, identity: VolumeIdentity) -> None:
        self._data_dir.put_identity(identity)
        self._identity = identity
        self._changed(identity)

    def _path_to_store(self, path: Path) -> str:
        """Return the path to store: relative if inside the data directory, so that the latter can be moved."""
        data_path = self._data_dir.path
        return written_path(str(path.relative_to(data_path) if path.is_relative_to(data_path) else path))

    def _location(self, id_: BrickId) -> BrickLocation:
        for location in self._identity.bricks:
            if location.id == id_:
                return location
        known = ", ".join(str(location.id) for location in self._identity.bricks)
        raise BadConfig(f"there is no brick {id_}; this node's bricks are: {known}")

    def _check_takes_disks(self, path: Path) -> None:
        if self._witness:
            raise BadConfig(f"this node is a witness and cannot have bricks; add {path} on another node")
        if self._identity.database:
            raise BadConfig(Combination.POSTGRESQL_DISKS.message)

    def _check_free(self, path: Path, unless: BrickLocation | None = None) -> None:
        """Check that the path does not overlap another brick, the metadata or a dwfs mount."""
        self._check_takes_disks(path)
        if is_on_mount(os.fsencode(path)):
            raise BadConfig(f"{path} is on a dwfs mount; specify a directory on a disk")
        real, data = path.resolve(), self._data_dir.path.resolve()
        if not (real.parent.is_dir() or real.is_relative_to(data)):  # otherwise an unmounted disk goes unnoticed
            raise BadConfig(
                f"{path}: the parent directory {path.parent} does not exist; mount its disk or create the directory"
            )
        for location in self._identity.bricks:
            other = self._data_dir.brick(location.path).resolve()
            if location != unless and other == real:
                raise BadConfig(f"{path} is already brick {location.id}")
            if other != real and (real.is_relative_to(other) or other.is_relative_to(real)):
                raise BadConfig(f"{path} and brick {location.id} ({other}) are nested and would be lost together")
        if advice := moved_bricks_advice(self._data_dir, self._identity, (path,)):
            raise VolumeMismatch(advice)
        for metadata_dir in (self._data_dir.wal, self._data_dir.store.parent):
            if real.is_relative_to(metadata_dir.resolve()):
                raise BadConfig(f"{path} is inside the volume's metadata; specify another directory")
        if data.is_relative_to(real):
            raise BadConfig(f"{path} contains the data directory; specify another directory")
