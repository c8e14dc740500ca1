"""Admin operations that start a migration: adding a bucket brick, and checking that the disks can take its data."""

from collections import Counter
from functools import partial

import attrs
import trio

from dwd.model import cluster_version
from dwd.model.buckets import bucket_url
from dwd.model.display import shown_bytes
from dwd.model.errors import BadConfig, NamespaceRefusal, NothingToDo, NotSafe, Overloaded
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.placement.capacity import capacity
from dwd.statemachine.cluster.holdings import holdings_of
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews


@attrs.frozen
class BucketAddition:
    """A bucket brick that was or would be added, and the bytes that move to it."""

    id: BrickId
    url: str
    bytes: int
    warning: str


async def add_bucket(register: BrickRegistry, views: ReadViews, text: str, *, dry_run: bool) -> BucketAddition:
    """Put an empty prefix into service. Repeating the command completes it after a crash.

    Raises:
        UpgradeBlocked, BadConfig, NothingToDo: the volume cannot have this bucket, or has it already.
        NotPermitted: a compliance profile refuses the endpoint.
        VolumeMismatch, Fault: the prefix is not empty, or cannot be reached.
    """
    url, buckets, prefixes = bucket_url(text), register.buckets, register.prefixes
    if buckets is None or prefixes is None:
        raise BadConfig("this node does not support bricks in S3")
    await register.metadata.refresh()
    _check_addition(register.metadata.state, buckets, url)
    await buckets.check_new()
    brick_id = buckets.next_id(url)
    await trio.to_thread.run_sync(prefixes.check, url, brick_id, abandon_on_cancel=True)
    size = (await _volume_bytes(register, views, in_bucket=False)).total()
    warning = ""
    if not dry_run:
        async with register.changing():
            _check_addition(register.metadata.state, buckets, url)
            uuid = await trio.to_thread.run_sync(prefixes.initialize, url, brick_id)
            warning = await trio.to_thread.run_sync(prefixes.missing_protection, url)
            try:
                await buckets.register(brick_id, url, uuid)
            except NamespaceRefusal as refusal:
                _check_addition(register.metadata.state, buckets, url)
                raise Overloaded("another node has changed the volume's bricks: try again") from refusal
            await register.bricks.inspect(brick_id)
    return BucketAddition(brick_id, url, size, warning)


def _check_addition(state: State, buckets: Buckets, url: str) -> None:
    cluster_version.require(state.version, cluster_version.EXTERNAL_STORAGE, "bricks in S3")
    if state.volume.region:
        cluster_version.require(state.version, cluster_version.COMBINED_FEATURES, "bricks in S3 with regions")
    if state.partitions.in_use:
        cluster_version.require(state.version, cluster_version.SPANNING_FEATURES, "bricks in S3 with partitions")
    if (present := buckets.present) is None:
        return
    if (known := buckets.url(present.id)) == url:
        remedy = (
            "" if present.admin_state.takes_new else f"; `dwd brick drain {present.id} --cancel` puts it into service"
        )
        raise NothingToDo(f"{url} is already brick {present.id}{remedy}")
    raise BadConfig(f"a volume can have only one bucket; first drain and remove brick {present.id} ({known})")


async def bucket_drain_obstacle(register: BrickRegistry, views: ReadViews, brick_id: BrickId) -> str:
    """Return why the disks cannot hold the bucket's data at its protection, or an empty string.

    Raises:
        NotSafe: no disk is writable.
    """
    bricks = register.bricks
    await bricks.measure()
    spaces = bricks.spaces()
    writable_spaces = [spaces[candidate.brick] for candidate in bricks.writable() if candidate.brick in spaces]
    if not writable_spaces:
        raise NotSafe(f"brick {brick_id} cannot be drained: no other brick is writable; first run `dwd brick add DIR`")
    sizes = await _volume_bytes(register, views, in_bucket=True)
    for mode in sizes:
        if not bricks.in_service.holds(mode):
            return (
                f"data with protection {mode.name} needs {mode.least_bricks} other bricks in {mode.least_domains} "
                f"failure domains, and would be stored as {bricks.in_service.fitting(mode).name}; add bricks"
            )
    if sum(size / max(1, capacity(writable_spaces, mode).free) for mode, size in sizes.items()) > 1:
        return f"the other bricks have no free space for its {shown_bytes(sizes.total())}; delete files or add a brick"
    return ""


async def _volume_bytes(register: BrickRegistry, views: ReadViews, *, in_bucket: bool) -> Counter[Protection]:
    own = await views.request(partial(bytes_by_mode, in_bucket=in_bucket))
    return own + await register.others.bytes_by_mode(in_bucket=in_bucket)


def bytes_by_mode(state: State, progress: QueryProgressCallback, *, in_bucket: bool) -> Counter[Protection]:
    """Return the size of a group's data in the bucket or on the disks, by its intended protection."""
    sizes: Counter[Protection] = Counter()
    for layout, record in holdings_of(state, progress).by_layout.items():
        if layout.in_bucket == in_bucket:
            sizes[layout.meant] += record.stored_bytes
    return sizes
