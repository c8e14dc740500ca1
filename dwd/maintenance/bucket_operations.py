"""Admin operations that start a migration: adding a bucket brick, and checking that the disks can take its data."""

from collections import Counter

import attrs
import trio

from dwd.bricks.buckets import Buckets
from dwd.maintenance.brick_registry import BrickRegistry
from dwd.metadata.read_views import BEAT_EVERY, QueryProgressCallback, ReadViews
from dwd.model import cluster_version
from dwd.model.buckets import bucket_url
from dwd.model.errors import BadConfig, NamespaceRefusal, NothingToDo, NotSafe, Overloaded
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.placement.capacity import capacity
from dwd.statemachine.schema.state import State


@attrs.frozen
class BucketAddition:
    """A bucket brick that was or would be added, and the bytes that move to it."""

    id: BrickId
    url: str
    bytes: int


async def add_bucket(register: BrickRegistry, views: ReadViews, text: str, *, dry_run: bool) -> BucketAddition:
    """Put an empty prefix into service. Repeating the command completes it after a crash.

    Raises:
        UpgradeBlocked, BadConfig, NothingToDo: the volume cannot have this bucket, or has it already.
        VolumeMismatch, Fault: the prefix is not empty, or cannot be reached.
    """
    url, buckets, prefixes = bucket_url(text), register.buckets, register.prefixes
    if buckets is None or prefixes is None:
        raise BadConfig("this node does not support bricks in S3")
    await register.metadata.refresh()
    _check_addition(register.metadata.state, buckets, url)
    number = buckets.next_id(url)
    await trio.to_thread.run_sync(prefixes.check, url, number, abandon_on_cancel=True)
    size = (await views.ask(lambda state, beat: _bytes_by_mode(state, beat, in_bucket=False))).total()
    if not dry_run:
        async with register.changing():
            _check_addition(register.metadata.state, buckets, url)
            uuid = await trio.to_thread.run_sync(prefixes.initialize, url, number)
            try:
                await buckets.register(number, url, uuid)
            except NamespaceRefusal as refusal:
                _check_addition(register.metadata.state, buckets, url)
                raise Overloaded("another node has changed the volume's bricks: try again") from refusal
            await register.bricks.inspect(number)
    return BucketAddition(number, url, size)


def _check_addition(state: State, buckets: Buckets, url: str) -> None:
    cluster_version.require(state.version, cluster_version.EXTERNAL_STORAGE, "bricks in S3")
    if state.volume.region:
        raise BadConfig("a volume with regions cannot have a bucket brick")
    if state.partitions.in_use:
        raise BadConfig("a volume with partitions cannot have a brick in S3, because a bucket has a single owner")
    if (present := buckets.present) is None:
        return
    if (known := buckets.url(present.id)) == url:
        remedy = "" if present.standing.takes_new else f"; `dwd brick drain {present.id} --cancel` puts it into service"
        raise NothingToDo(f"{url} is already brick {present.id}{remedy}")
    raise BadConfig(f"a volume can have only one bucket; first drain and remove brick {present.id} ({known})")


async def bucket_drain_obstacle(register: BrickRegistry, views: ReadViews, number: BrickId) -> str:
    """Return why the disks cannot hold the bucket's data at its protection, or an empty string.

    Raises:
        NotSafe: no disk is writable.
    """
    bricks = register.bricks
    await bricks.measure()
    rooms = bricks.rooms()
    takers = [rooms[one.brick] for one in bricks.writable() if one.brick in rooms]
    if not takers:
        raise NotSafe(f"brick {number} cannot be drained: no other brick is writable; first run `dwd brick add DIR`")
    sizes = await views.ask(lambda state, beat: _bytes_by_mode(state, beat, in_bucket=True))
    for mode in sizes:
        if not bricks.in_service.holds(mode):
            return (
                f"data with protection {mode.name} needs {mode.least_bricks} other bricks in {mode.least_domains} "
                f"failure domains, and would be stored as {bricks.in_service.fitting(mode).name}; add bricks"
            )
    if sum(size / max(1, capacity(takers, mode).free) for mode, size in sizes.items()) > 1:
        return f"the other bricks have no free space for its {sizes.total()} bytes; delete files or add a brick"
    return ""


def _bytes_by_mode(state: State, beat: QueryProgressCallback, *, in_bucket: bool) -> Counter[Protection]:
    sizes: Counter[Protection] = Counter()
    for done, segment in enumerate(state.segments(b"S")):
        if done % BEAT_EVERY == 0:
            beat(done)
        if segment.in_bucket == in_bucket:
            sizes[segment.meant] += segment.stored_length
    return sizes
