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

from dwd.bricks.io.bucket_identity import check_prefix_unused, make_bucket_brick
from dwd.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.bricks.io.faults import brick_errors
from dwd.bricks.io.identity import check_unused
from dwd.codec.volume_identity import BrickLocation, VolumeIdentity, written_path
from dwd.daemon.config import ServeOptions
from dwd.daemon.unlocking import with_encoding
from dwd.host.data_dir import DataDirectory
from dwd.metastore.mirror import brick_at
from dwd.model.buckets import FIRST_BUCKET
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadConfig, BrickFault, DwError, VolumeMismatch
from dwd.model.ids import BrickId, NodeId, VolumeId
from dwd.model.protection import Protection, parse_protection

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
    for place in identity.bricks:
        check_unused(data / place.path)
    for inner, outer in permutations((path.resolve() for path in paths), 2):
        if inner.is_relative_to(outer):
            raise BadConfig(f"bricks {inner} and {outer} are nested and would be lost together")
    for path in paths:
        _check_can_be_made(path)
    return identity


def _check_can_be_made(brick: Path) -> None:
    """Check that a brick can be created: a mistyped path cannot be undone once it is in the identity."""
    there = next(folder for folder in (brick, *brick.parents) if os.path.lexists(folder))
    with brick_errors(brick, "create the brick"):
        tempfile.TemporaryFile(dir=there).close()


def _plan_identity(
    bricks: int | None, paths: Sequence[Path], protection: str | None, tier: Protection | None
) -> VolumeIdentity:
    """Build the identity of a new volume.

    A protection that comes from a tier or the default remains the target even if there are too few bricks for it. Data
    is then stored with the strongest protection that fits, and the status reports this.
    """
    least = _BRICKS if tier is None or protection is not None else max(_BRICKS, tier.width)
    written = [written_path(str(path)) for path in paths] or [f"bricks/{i}" for i in range(bricks or least)]
    if len(set(written)) != len(written):
        raise BadConfig("a brick is specified twice")
    chosen = tier or _DEFAULT if protection is None else parse_protection(protection)
    if protection is not None and chosen.width > len(written):
        raise BadConfig(
            f"protection {chosen.name} needs {chosen.width} bricks, but the volume has {len(written)}; add bricks "
            "or choose another protection"
        )
    places = tuple(BrickLocation(BrickId(i), path) for i, path in enumerate(written, 1))
    volume = VolumeId(secrets.token_bytes(16))
    return VolumeIdentity(volume, _FIRST_NODE, time.time_ns(), chosen, places, made=False, version=NEWEST)


def check_same(
    identity: VolumeIdentity, folder: DataDirectory, bricks: int | None, paths: Sequence[Path], protection: str | None
) -> None:
    """Check that the given options match those that an existing volume was created with.

    Raises:
        BadConfig: an option differs.
    """
    if protection is not None and parse_protection(protection) != identity.protection:
        raise BadConfig(
            f"the volume in {folder.path} was created with protection {identity.protection.name}, not {protection}"
        )
    if bricks is not None and bricks != len(identity.bricks):
        raise BadConfig(f"the volume in {folder.path} was created with {len(identity.bricks)} bricks, not {bricks}")
    here = {folder.brick(place.path).resolve() for place in identity.bricks}
    if paths and {path.resolve() for path in paths} != here:
        raise BadConfig(f"the volume in {folder.path} has different bricks: {', '.join(map(str, sorted(here)))}")


def make_bricks(folder: DataDirectory, identity: VolumeIdentity) -> None:
    """Create every brick, or finish an interrupted creation. Raises Fault, Refusal."""
    for place in identity.bricks:
        create_brick(folder.brick(place.path), identity.volume, place.id).close()
    if identity.bucket:
        make_bucket_brick(identity.bucket, identity.volume, FIRST_BUCKET)


def open_bricks(folder: DataDirectory, identity: VolumeIdentity) -> Mapping[BrickId, BrickDirectory]:
    """Open the available bricks. The others are skipped, and the reason is logged.

    Raises:
        VolumeMismatch, FormatTooNew: a brick belongs to another volume, or was created by a newer version.
    """
    opened: dict[BrickId, BrickDirectory] = {}
    try:
        for place in identity.bricks:
            try:
                opened[place.id] = open_brick(folder.brick(place.path), identity.volume, place.id)
            except BrickFault as fault:
                _log.warning("started without brick %d: %s", place.id, fault)
            except VolumeMismatch as mismatch:
                there = brick_at(folder.brick(place.path))
                if there is None or there.volume != identity.volume:
                    raise
                _log.warning("started without brick %d: %s", place.id, mismatch)  # another brick of this volume
    except DwError:
        for brick in opened.values():
            brick.close()
        raise
    return opened
