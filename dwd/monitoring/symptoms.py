"""Pure functions that derive health symptoms from the state of bricks, repair, free space and scrub."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from dwd.model.buckets import is_bucket
from dwd.model.display import shown_bytes
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.placement.capacity import NEARLY_FULL
from dwd.placement.mirrors import MirrorCount
from dwd.ports import BrickSpace
from dwd.storage.files.space import AvailableSpace
from dwd.storage.maintenance.healing import GRACE_S
from dwd.storage.maintenance.healing_status import HealingStatus as HealerStatus
from dwd.storage.maintenance.scrub import ScrubStatus
from dwd.wire import health
from dwd.wire.admin.overview import Forecast
from dwd.wire.admin.reports import BrickStatus, ConversionProgress, HealingStatus
from dwd.wire.health import HealthCode, Symptom

_HEALING: Final = "segments"
_FULL_WARNING_S: Final = 4 * 86400  # warn early enough to buy a disk
_OBSERVED_S_MIN: Final = 6 * 3600  # an hour of bulk copying does not predict the next days
_STATES: Final[dict[str, HealthCode]] = {
    "suspected": health.BRICK_SUSPECTED,
    "missing": health.BRICK_MISSING,
    "read-only": health.BRICK_FAULTED,
    "faulted": health.BRICK_FAULTED,
    "other-volume": health.BRICK_FOREIGN,
}
_LOST: Final = "if it is lost, run `dwd brick replace {} DIR`"
_BUCKET: Final = "check the object store, and this daemon's AWS endpoint and credentials"
_REMEDIES: Final = {
    "suspected": "check its disk; `dwd brick drain {}` moves its data off while it still works",
    "other-volume": "`dwd brick ls` shows which brick is at each path",
}


def brick_symptoms(bricks: Iterable[BrickStatus]) -> Iterator[Symptom]:
    """Yield a symptom for each brick that is not online or has been ejected."""
    for brick in bricks:
        evidence = brick.evidence.removeprefix(f"brick {brick.path}: ").removeprefix(f"brick {brick.id}: ")
        subject, why = f"brick {brick.id}", f": {evidence}" if evidence else ""
        if brick.state != "online":
            remedy = _BUCKET if is_bucket(BrickId(brick.id)) else _REMEDIES.get(brick.state, _LOST).format(brick.id)
            text = f"{subject} ({brick.path}) is {brick.state}{why}; {remedy}"
            yield Symptom(_STATES[brick.state], subject, text)
        elif brick.standing == "ejected":
            text = f"{subject} ({brick.path}) is ejected{why}; {_LOST.format(brick.id)}"
            yield Symptom(health.BRICK_EJECTED, subject, text)


def mode_symptoms(wanted: str, now: str, full: Sequence[BrickId]) -> Iterator[Symptom]:
    """Yield a symptom if new data gets weaker protection than configured."""
    if wanted == now:
        return
    if full:
        names = ", ".join(map(str, full))
        text = (
            f"new data is written as {now} instead of {wanted} because bricks are full ({names}): delete files or "
            "add bricks"
        )
        yield Symptom(health.BRICKS_FULL, "volume", text, len(full))
    else:
        text = (
            f"new data is written as {now} because too few bricks are available for {wanted}: bring bricks back "
            "online or add more"
        )
        yield Symptom(health.PROTECTION_FALLBACK, "volume", text)


def domain_symptoms(protection: Protection, level: Level, domains: int) -> Iterator[Symptom]:
    """Yield a symptom if there are too few failure domains to survive the loss of one at the given level.

    With several domains, but too few, a fallback mode protects the data.
    """
    if protection.m and 0 < domains < protection.least_domains:
        qualifier, count_text = (
            ("", "is 1") if domains == 1 else (f" for data stored as {protection.name}", f"are {domains}")
        )
        text = (
            f"the loss of a {level} cannot be tolerated as configured{qualifier}: {protection.name} needs "
            f"{protection.least_domains} {level}s, and there {count_text}; add more, or lower the availability setting"
        )
        yield Symptom(health.FEW_DOMAINS, "volume", text)


def healing_symptoms(healing: HealingStatus, level: Level = Level.NODE) -> Iterator[Symptom]:
    """Yield symptoms for segments that are lost, degraded, damaged, concentrated or at a fallback mode."""
    if healing.lost:
        text = (
            f"{healing.lost} segments are unreadable: bring the missing bricks back online (see `dwd what-if lose`, "
            "`dwd fsck`)"
        )
        yield Symptom(health.SEGMENTS_LOST, _HEALING, text, healing.lost)
    if healing.zero_margin:
        text = f"{healing.zero_margin} segments have no redundancy left: one more brick failure will cause data loss"
        yield Symptom(health.ZERO_MARGIN, _HEALING, text, healing.zero_margin)
    readable = healing.degraded - healing.lost  # unreadable segments cannot be healed
    if readable > 0:
        yield Symptom(
            health.DEGRADED, _HEALING, f"{readable} segments are degraded{_repair(healing, readable)}", readable
        )
    if healing.damaged:
        why = f": {healing.problem}" if healing.problem else ""
        text = f"{healing.damaged} segments have damaged shards that are not yet repaired{why}"
        yield Symptom(health.DAMAGED, _HEALING, text, healing.damaged)
    if healing.concentrated:
        text = (
            f"{healing.concentrated} segments would be unreadable if one {level} stopped; they are spread over the "
            f"other {level}s automatically, if those are online and have free space"
        )
        yield Symptom(health.DATA_ON_ONE_NODE, _HEALING, text, healing.concentrated)
    if healing.at_fallback:
        text = (
            f"{healing.at_fallback} segments have weaker protection than configured because too few bricks can take "
            "shards: bring bricks back online, or run `dwd brick add DIR`"
        )
        yield Symptom(health.AT_FALLBACK, _HEALING, text, healing.at_fallback)


def _repair(healing: HealingStatus, degraded: int) -> str:
    """Return the end of a sentence that says whether the degraded segments are being repaired."""
    if healing.blocked >= degraded:
        progress = " and cannot be repaired"
    elif healing.blocked:
        progress = f", of which {healing.blocked} cannot be repaired"
    elif healing.obstacle or healing.state != "healing":
        progress = " and await repair"
    else:
        progress = " and are being healed"
    return f"{progress}: {healing.obstacle}" if healing.obstacle else progress


def repair_obstacle(healing: HealerStatus, offline: Mapping[BrickId, str], full: Sequence[BrickId]) -> str:
    """Return what the repair waits for and the command that helps, or "" if nothing holds it up.

    `offline` has the bricks that are offline, each with the name of its node if that is unreachable too.
    """
    nodes = sorted({name for name in offline.values() if name})
    if nodes:
        cause = f"{_listed('node', nodes)} offline"
        remedy = f"start {nodes[0]}, or if it is lost, join a new node and run `dwd node remove {nodes[0]} --force`"
    else:
        cause = f"{_listed('brick', sorted(offline))} offline"
        remedy = f"bring brick {min(offline, default=0)} back, or run `dwd brick replace {min(offline, default=0)} DIR`"
    if healing.blocked or healing.no_brick:
        if full:
            cause = f"{cause}, and " if offline else ""
            return f"{cause}{_listed('brick', full)} full; delete files, or run `dwd brick add DIR`"
        if offline:
            return f"{cause}, and no other brick can take the missing shards; {remedy}"
        return "no brick can take the missing shards; run `dwd brick add DIR`"
    if healing.failed:
        return f"the latest attempt failed and will be repeated: {healing.problem}"
    if healing.offline and offline:
        return f"{cause}, and shards are rebuilt elsewhere only after {GRACE_S / 60:.0f} minutes; {remedy}"
    return ""


def _listed(noun: str, names: Sequence[object]) -> str:
    return f"{noun} {names[0]} is" if len(names) == 1 else f"{noun}s {', '.join(map(str, names))} are"


def shared_disk_symptoms(spaces: Mapping[BrickId, BrickSpace]) -> Iterator[Symptom]:
    """Yield a symptom for each disk whose bricks look independent because they are on separate file systems."""
    by_disk: dict[str, list[BrickId]] = {}
    for brick, space in sorted(spaces.items()):
        by_disk.setdefault(space.disk, []).append(brick)
    for disk, bricks in by_disk.items():
        if disk and len({spaces[brick].st_dev for brick in bricks}) > 1:
            text = f"bricks {', '.join(map(str, bricks))} are all on {disk}, so they fail together"
            yield Symptom(health.SHARED_DEVICE, disk, text, len(bricks))


def conversion_symptoms(conversions: Iterable[ConversionProgress]) -> Iterator[Symptom]:
    """Yield a symptom for each stalled conversion."""
    for conversion in conversions:
        if conversion.problem:
            text = f"the conversion of {conversion.path} is stalled: {conversion.problem}"
            unnamed = f"a conversion is stalled: {conversion.problem}"
            yield Symptom(health.CONVERSION_WAITS, conversion.path, text, unnamed=unnamed)


def space_symptoms(space: AvailableSpace, used: int, forecast: Forecast, metadata_floor: int) -> Iterator[Symptom]:
    """Yield symptoms for space that has run out or soon will. `used` is in bytes of file data."""
    left = space.available / max(1, used + space.available)
    cause = ", because the bricks' file systems are short of inodes" if space.bricks_lack_inodes else ""
    if space.available <= 0:
        yield Symptom(health.VOLUME_FULL, "volume", f"the bricks have no free space for file data{cause}")
    elif left < NEARLY_FULL:
        yield Symptom(health.VOLUME_FILLS, "volume", f"only {left:.1%} of the volume's capacity is free{cause}")
    elif forecast.full_in is not None and forecast.full_in < _FULL_WARNING_S and forecast.over >= _OBSERVED_S_MIN:
        hours, days = forecast.over / 3600, forecast.full_in / 86400
        text = f"at the growth rate of the last {hours:.0f} h, the volume will be full in {days:.1f} days"
        yield Symptom(health.VOLUME_FILLS, "volume", text)
    if space.metadata_free < metadata_floor:
        free = "a few inodes" if space.metadata_lacks_inodes else shown_bytes(space.metadata_free)
        text = f"the data directory's device has only {free} free, which are reserved for deleting files"
        yield Symptom(health.METADATA_FULL, "data folder", text)


def lost_mirror_symptoms(problems: Iterable[str]) -> Iterator[Symptom]:
    """Return a symptom for each problem with a possible or configured metadata mirror."""
    return (Symptom(health.METADATA_MIRRORS, "metadata", text) for text in problems)


def shown_mirrors(mirrors: MirrorCount, *, alone: bool) -> str:
    """Describe the number of metadata mirrors and, if some are missing, the reason."""
    summary = f"{mirrors.counting} of {mirrors.wanted}"
    if mirrors.counting >= mirrors.wanted:
        return summary
    if not alone:
        return f"{summary}: in a cluster the other nodes hold copies of the metadata"
    if mirrors.forced or mirrors.devices is None or mirrors.devices >= mirrors.wanted:
        return f"{summary}: the rest will be created as soon as bricks can hold them"
    if not mirrors.devices:
        return f"{summary}: all bricks are on the same device as the data directory"
    return f"{summary}: too few devices (only {mirrors.devices} with bricks, apart from the data directory's)"


def few_mirror_symptoms(mirrors: MirrorCount, *, alone: bool) -> Iterator[Symptom]:
    """Yield a symptom if a standalone node has several devices but too few for its metadata mirrors.

    An operator with several devices expects to survive their loss; one with a single device does not.
    """
    if alone and not mirrors.forced and mirrors.devices and max(mirrors.devices, mirrors.counting) < mirrors.wanted:
        remedy = f"add a brick on another device, or accept this by setting metadata_mirrors = {mirrors.devices}"
        text = f"metadata mirrors: {shown_mirrors(mirrors, alone=alone)}; {remedy}"
        yield Symptom(health.METADATA_MIRRORS, "devices", text)


def scrub_symptoms(scrub: ScrubStatus) -> Iterator[Symptom]:
    """Yield a symptom if the scrub will miss its deadline."""
    if scrub.started and scrub.margin_s < 0:
        text = f"at the current rate the scrub will finish {-scrub.margin_s / 3600:.1f} h after its deadline"
        yield Symptom(health.SCRUB_LATE, "scrub", text)
