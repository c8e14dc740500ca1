"""The checks that precede the start of a volume whose log is, or is to be, in PostgreSQL. Nothing here writes."""

import time
from contextlib import closing
from typing import Final

import attrs

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions
from dwd.model import cluster_version
from dwd.model.combinations import Combination
from dwd.model.database_url import EMBEDDED
from dwd.model.errors import BadConfig, CorruptIdentity, CorruptStore, VolumeMismatch
from dwd.model.ids import VolumeId
from dwd.model.partition_ids import GROUPS
from dwd.model.units import NS_PER_S
from dwd.storage.bricks.io.bucket_identity import examine_prefix
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.database_file import read_link
from dwd.storage.metastore.log_database import LogDatabase, VolumeRow
from dwd.system.host.data_dir import holds_remains, read_identity

_CREATION_S: Final = 10.0  # how long another daemon may need to register a volume that it has just created
_POLL_S: Final = 0.25


@attrs.frozen
class DatabasePlan:
    """How a daemon is to use the database."""

    url: str = attrs.field(repr=False)
    token: bytes  # with which this data directory last owned the volume
    volume: VolumeId | None = None  # set if the database has its log; otherwise the volume is to be registered
    replaces: bytes = b""  # the token of a row that `dwd recover` has made obsolete
    attaches: bool = False  # the data directory does not have the volume yet
    leaves: bool = False  # the log is to be moved back to the data directory
    bucket: str = ""  # set if the identity in its checkpoints is needed: the local one is absent or may have an old key


def plan_database(options: ServeOptions) -> DatabasePlan | None:
    """Return the plan, or None if the log is embedded. Blocks. Raises Refusal, Fault."""
    link, leaves = read_link(options.data), options.metadata == EMBEDDED
    url = (None if leaves else options.metadata) or (link and link.url)
    if not url:
        if (identity := _identity(options)) is not None and identity.database:
            raise BadConfig(f"the log of the volume in {options.data} is in PostgreSQL; give its URL with --metadata")
        return None
    identity = _identity(options)
    _check_supported(options, identity)
    plan = DatabasePlan(url, link.token if link else b"", leaves=leaves)
    with closing(LogDatabase(url)) as database:
        if identity is None or not identity.made:
            bucket = options.bucket or (identity.bucket if identity else link.bucket if link else None)
            plan = _for_empty_directory(plan, database, bucket, identity)
        else:
            plan = _for_volume(plan, database, identity)
        if plan.volume is None and not leaves:
            database.check_can_register()
    return plan


def checkpoint_identities(plan: DatabasePlan) -> list[VolumeIdentity]:
    """Return the identity in the bucket's newest checkpoint, if the plan needs it. Blocks. Raises Refusal, Fault."""
    if plan.volume is None or not plan.bucket:
        return []
    seals = BucketCheckpoints(plan.bucket, plan.volume).find()
    if plan.attaches and not seals:
        raise CorruptStore(f"{plan.bucket} has no checkpoint; start the daemon that last served the volume")
    return [seal.identity for seal in seals[:1]]


def _identity(options: ServeOptions) -> VolumeIdentity | None:
    """Return the data directory's identity, or None if there is none. Raises Refusal for unrelated files."""
    try:
        return read_identity(options.data) if options.data.is_dir() else None
    except (CorruptIdentity, VolumeMismatch):
        if holds_remains(options.data):
            return None
        raise


def _check_supported(options: ServeOptions, identity: VolumeIdentity | None) -> None:
    if not options.checkpoint_s:
        raise BadConfig("a log in PostgreSQL needs checkpoints; remove checkpoint_interval_s = 0")
    if any((options.data / GROUPS).glob("*")):
        raise BadConfig(Combination.POSTGRESQL_PARTITIONS.message)
    if (options.data / "cluster").is_dir():
        raise BadConfig(Combination.POSTGRESQL_PEERS.message)
    if identity is not None:
        cluster_version.require(identity.version, cluster_version.EXTERNAL_STORAGE, "logs in PostgreSQL")
        if identity.bricks:
            raise BadConfig(Combination.POSTGRESQL_DISKS.message)


def _for_empty_directory(
    plan: DatabasePlan, database: LogDatabase, bucket: str | None, begun: VolumeIdentity | None
) -> DatabasePlan:
    if not bucket:
        raise BadConfig("a log in PostgreSQL needs the data in a bucket; also give --brick s3://BUCKET/PREFIX")
    superblock = examine_prefix(bucket)
    if superblock is None or (begun is not None and begun.volume == superblock.volume):
        row = None if begun is None else database.find(begun.volume)
        if row is None or begun is None:
            return plan
        return attrs.evolve(plan, volume=begun.volume, attaches=True, bucket=bucket)
    deadline = time.monotonic() + min(_CREATION_S, superblock.created_ns / NS_PER_S + _CREATION_S - time.time())
    while (row := database.find(superblock.volume)) is None and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    if row is None or row.brick != superblock.uuid:
        raise VolumeMismatch(
            f"{bucket} holds volume {superblock.volume.hex()}, whose current log is not in {database.name}; check both "
            f"URLs. If its log is lost, run `dwd recover --brick {bucket}`"
        )
    return attrs.evolve(plan, volume=superblock.volume, attaches=True, bucket=bucket)


def _for_volume(plan: DatabasePlan, database: LogDatabase, identity: VolumeIdentity) -> DatabasePlan:
    row = database.find(identity.volume)
    if row is None:
        if plan.token and not plan.leaves:
            raise VolumeMismatch(
                f"{database.name} has no log of volume {identity.volume.hex()}; check the URL. If the database has "
                f"lost it and no other daemon has served the volume since this one, start with --metadata {EMBEDDED}"
            )
        return plan
    if row.token == plan.token or _is_current(row, identity):
        is_outdated = identity.key is not None and row.token != plan.token
        return attrs.evolve(plan, volume=identity.volume, bucket=row.bucket if is_outdated else "")
    if identity.database and plan.token:
        raise VolumeMismatch(f"the volume in {row.bucket} has been recovered elsewhere; this directory is outdated")
    return attrs.evolve(plan, replaces=row.token)


def _is_current(row: VolumeRow, identity: VolumeIdentity) -> bool:
    """Return whether a row's log is still the volume's. `dwd recover` starts a new one with a new brick UUID."""
    superblock = examine_prefix(row.bucket)
    return superblock is not None and (superblock.volume, superblock.uuid) == (identity.volume, row.brick)
