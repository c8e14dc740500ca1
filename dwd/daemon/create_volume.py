"""Creation and opening of a volume: its identity, bricks and protection.

The identity is written first and marked as incomplete, so that the next start finishes a creation that a power failure
interrupted.
"""

import logging
import os
import secrets
import tempfile
import time
from collections.abc import Mapping, Sequence
from itertools import permutations
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.codec.volume_identity import BrickLocation, VolumeIdentity, written_path
from dwd.daemon.config import ServeOptions
from dwd.daemon.unlocking import with_encoding
from dwd.model.buckets import FIRST_BUCKET
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadConfig, BrickFault, DwError, VolumeMismatch
from dwd.model.ids import BrickId, NodeId, VolumeId
from dwd.model.protection import Protection, parse_protection
from dwd.storage.bricks.io.bucket_identity import check_prefix_unused, make_bucket_brick
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.storage.bricks.io.faults import brick_errors
from dwd.storage.bricks.io.identity import check_unused
from dwd.storage.bricks.io.moved import moved_bricks_advice
from dwd.storage.metastore.mirror import brick_at
from dwd.system.host.data_dir import DataDirectory

_log = logging.getLogger("dwd.daemon")
_BRICKS: Final = 6  # default for a new volume
_FIRST_NODE: Final = NodeId(1)
_DEFAULT: Final = Protection(4, 2)  # default for a new volume


def plan_for(options: ServeOptions) -> VolumeIdentity:
    """Validate the options for a new volume and return its identity, without creating anything.

    Raises:
        Refusal, Fault: as `plan_volume`, or the bucket cannot be used.
    """
    return with_encoding(_plan_storage(options), options)


def _plan_storage(options: ServeOptions) -> VolumeIdentity:
    tier = None if options.tier is None else options.policy.protection
    if options.bucket is None:
        return plan_volume(options.data, options.bricks, options.brick_paths, options.protection, tier)
    if options.protection is not None or options.metadata_mirrors:
        raise BadConfig("a bucket provides its own redundancy; omit --protection and --metadata-mirrors")
    check_prefix_unused(options.bucket)
    return replace(_plan_identity(None, (), None, tier), bricks=(), bucket=options.bucket)


def plan_volume(
    data: Path, bricks: int | None, paths: Sequence[Path], protection: str | None, tier: Protection | None = None
) -> VolumeIdentity:
    """Validate the options for a new volume and return its identity, without creating anything.

    `tier` is the protection of the requested tier, if any.

    Raises:
        BadConfig: the protection needs more bricks than were given, or two bricks are nested.
        VolumeMismatch, BrickFault: a directory cannot become a brick.
    """
    identity = _plan_identity(bricks, paths, protection, tier)
    for location in identity.bricks:
        check_unused(data / location.path)
    for inner, outer in permutations((path.resolve() for path in paths), 2):
        if inner.is_relative_to(outer):
            raise BadConfig(f"bricks {inner} and {outer} are nested and would be lost together")
    for path in paths:
        _check_creatable(path)
    return identity


def _check_creatable(brick: Path) -> None:
    """Check that a brick can be created: a mistyped path cannot be undone once it is in the identity."""
    existing = next(directory for directory in (brick, *brick.parents) if os.path.lexists(directory))
    with brick_errors(brick, "create the brick"):
        tempfile.TemporaryFile(dir=existing).close()


def _plan_identity(
    bricks: int | None, paths: Sequence[Path], protection: str | None, tier: Protection | None
) -> VolumeIdentity:
    """Build the identity of a new volume.

    A protection that comes from a tier or the default remains the target even if there are too few bricks for it. Data
    is then stored with the strongest protection that fits, and the status reports this.
    """
    default_count = _BRICKS if tier is None or protection is not None else max(_BRICKS, tier.width)
    numbers = range(1, (bricks or default_count) + 1)
    brick_paths = [written_path(str(path)) for path in paths] or [f"bricks/{number}" for number in numbers]
    if len(set(brick_paths)) != len(brick_paths):
        raise BadConfig("a brick is specified twice")
    chosen = tier or _DEFAULT if protection is None else parse_protection(protection)
    if protection is not None and chosen.width > len(brick_paths):
        raise BadConfig(
            f"protection {chosen.name} needs {chosen.width} bricks, but the volume has {len(brick_paths)}; add bricks "
            "or choose another protection"
        )
    locations = tuple(BrickLocation(BrickId(i), path) for i, path in enumerate(brick_paths, 1))
    volume = VolumeId(secrets.token_bytes(16))
    return VolumeIdentity(volume, _FIRST_NODE, time.time_ns(), chosen, locations, made=False, version=NEWEST)


def check_same(
    identity: VolumeIdentity, data_dir: DataDirectory, bricks: int | None, paths: Sequence[Path], protection: str | None
) -> None:
    """Check that the given options match those that an existing volume was created with.

    Raises:
        BadConfig: an option differs.
    """
    if protection is not None and parse_protection(protection) != identity.protection:
        raise BadConfig(
            f"the volume in {data_dir.path} was created with protection {identity.protection.name}, not {protection}"
        )
    if bricks is not None and bricks != len(identity.bricks):
        raise BadConfig(f"the volume in {data_dir.path} was created with {len(identity.bricks)} bricks, not {bricks}")
    existing = {data_dir.brick(location.path).resolve() for location in identity.bricks}
    if paths and {path.resolve() for path in paths} != existing:
        if advice := moved_bricks_advice(data_dir, identity, paths):
            raise BadConfig(advice)
        raise BadConfig(f"the volume in {data_dir.path} has different bricks: {', '.join(map(str, sorted(existing)))}")


def make_bricks(data_dir: DataDirectory, identity: VolumeIdentity) -> None:
    """Create every brick, or finish an interrupted creation. Raises Fault, Refusal."""
    for location in identity.bricks:
        create_brick(data_dir.brick(location.path), identity.volume, location.id).close()
    if identity.bucket:
        make_bucket_brick(identity.bucket, identity.volume, FIRST_BUCKET)


def open_bricks(data_dir: DataDirectory, identity: VolumeIdentity) -> Mapping[BrickId, BrickDirectory]:
    """Open the available bricks. The others are skipped, and the reason is logged.

    Raises:
        VolumeMismatch, FormatTooNew: a brick belongs to another volume, or was created by a newer version.
    """
    opened: dict[BrickId, BrickDirectory] = {}
    try:
        for location in identity.bricks:
            try:
                opened[location.id] = open_brick(data_dir.brick(location.path), identity.volume, location.id)
            except BrickFault as fault:
                _log.warning("started without brick %d: %s", location.id, fault)
            except VolumeMismatch as mismatch:
                found = brick_at(data_dir.brick(location.path))
                if found is None or found.volume != identity.volume:
                    raise
                _log.warning("started without brick %d: %s", location.id, mismatch)  # another brick of this volume
    except DwError:
        for brick in opened.values():
            brick.close()
        raise
    return opened
