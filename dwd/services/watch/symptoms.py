"""What is wrong, from how bricks, healing, room and scrub stand: pure, each with its code and a sentence for people."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.placement.capacity import NEARLY_FULL
from dwd.placement.mirrors import MirrorCount
from dwd.services.files.space import Room
from dwd.services.upkeep.scrub import ScrubStatus
from dwd.wire import health
from dwd.wire.health import HealthCode, Symptom
from dwd.wire.reports import BrickStatus, ConversionProgress, HealingStatus
from dwd.wire.reports_overview import Forecast

_HEALING: Final = "segments"
_FULL_S_LEAST: Final = 4 * 86400  # time to buy a disk
_WATCHED_S_LEAST: Final = 6 * 3600  # what is copied in an hour says nothing of the days to come
_STATES: Final[dict[str, HealthCode]] = {
    "suspected": health.BRICK_SUSPECTED,
    "missing": health.BRICK_MISSING,
    "read-only": health.BRICK_FAULTED,
    "faulted": health.BRICK_FAULTED,
    "other-volume": health.BRICK_FOREIGN,
}
_LOST: Final = "if it is lost: `dwd brick replace {} FOLDER`"
_REMEDIES: Final = {
    "suspected": "look at its disk; `dwd brick drain {}` empties it while it works",
    "other-volume": "`dwd brick ls` says what is where",
}


def brick_symptoms(bricks: Iterable[BrickStatus]) -> Iterator[Symptom]:
    """Of those that are not as they should be."""
    for brick in bricks:
        evidence = brick.evidence.removeprefix(f"brick {brick.path}: ").removeprefix(f"brick {brick.id}: ")
        subject, why = f"brick {brick.id}", f": {evidence}" if evidence else ""
        if brick.state != "online":
            remedy = _REMEDIES.get(brick.state, _LOST).format(brick.id)
            text = f"{subject} ({brick.path}) is {brick.state}{why}; {remedy}"
            yield Symptom(_STATES[brick.state], subject, text)
        elif brick.standing == "ejected":
            text = f"{subject} ({brick.path}) is ejected{why}; {_LOST.format(brick.id)}"
            yield Symptom(health.BRICK_EJECTED, subject, text)


def mode_symptoms(wanted: str, now: str, full: Sequence[BrickId]) -> Iterator[Symptom]:
    """What is written is less protected than is wanted."""
    if wanted == now:
        return
    if full:
        names = ", ".join(map(str, full))
        text = (
            f"what is written gets {now} and not {wanted}, for bricks are full ({names}): delete files, or add bricks"
        )
        yield Symptom(health.BRICKS_FULL, "volume", text, len(full))
    else:
        text = f"what is written gets {now}, for the bricks are too few for {wanted}: bring bricks back, or add some"
        yield Symptom(health.PROTECTION_FALLBACK, "volume", text)


def domain_symptoms(protection: Protection, level: Level, domains: int) -> Iterator[Symptom]:
    """The loss of one domain of a level is to be survived, and would not be.

    Where there are several but too few, a weaker mode makes up for it in what is written, and not in what was stored.
    """
    if protection.m and 0 < domains < protection.least_domains:
        what, there = ("", "is 1") if domains == 1 else (f" by what is stored as {protection.name}", f"are {domains}")
        text = (
            f"the loss of a {level} is to be survived, and would not be{what}: {protection.name} needs "
            f"{protection.least_domains} {level}s, and there {there}; add some, or ask for less"
        )
        yield Symptom(health.FEW_DOMAINS, "volume", text)


def healing_symptoms(healing: HealingStatus) -> Iterator[Symptom]:
    """Segments that are not as they are meant to be."""
    if healing.lost:
        text = f"{healing.lost} segments cannot be read: bring the missing bricks back (`dwd what-if lose`, `dwd fsck`)"
        yield Symptom(health.SEGMENTS_LOST, _HEALING, text, healing.lost)
    if healing.zero_margin:
        text = f"{healing.zero_margin} segments have no margin: the next loss takes bytes"
        yield Symptom(health.ZERO_MARGIN, _HEALING, text, healing.zero_margin)
    mended = healing.degraded - healing.lost  # what cannot be read is not healed either
    if mended > 0:
        waiting = f"; {healing.waiting} shards wait for a brick: add or replace one" if healing.waiting else ""
        text = f"{mended} segments are below their protection, and are being healed{waiting}"
        yield Symptom(health.DEGRADED, _HEALING, text, mended)
    if healing.damaged:
        why = f": {healing.problem}" if healing.problem else ""
        text = f"{healing.damaged} segments have damaged shards that are not mended yet{why}"
        yield Symptom(health.DAMAGED, _HEALING, text, healing.damaged)
    if healing.at_fallback:
        text = f"{healing.at_fallback} segments have less than their protection until there are bricks for it: add some"
        yield Symptom(health.AT_FALLBACK, _HEALING, text, healing.at_fallback)


def conversion_symptoms(conversions: Iterable[ConversionProgress]) -> Iterator[Symptom]:
    """Of those that wait."""
    for one in conversions:
        if one.problem:
            text = f"the conversion of {one.path} waits: {one.problem}"
            unnamed = f"a conversion waits: {one.problem}"
            yield Symptom(health.CONVERSION_WAITS, one.path, text, unnamed=unnamed)


def room_symptoms(room: Room, used: int, forecast: Forecast, metadata_floor: int) -> Iterator[Symptom]:
    """What does not fit any more, or soon will not. `used`: bytes of file data."""
    left = room.available / max(1, used + room.available)
    if room.available <= 0:
        yield Symptom(health.VOLUME_FULL, "volume", "no byte of file data fits on the bricks any more")
    elif left < NEARLY_FULL:
        yield Symptom(health.VOLUME_FILLS, "volume", f"{left:.1%} of the room for files is left")
    elif forecast.full_in is not None and forecast.full_in < _FULL_S_LEAST and forecast.over >= _WATCHED_S_LEAST:
        hours, days = forecast.over / 3600, forecast.full_in / 86400
        text = f"as it has filled up in the last {hours:.0f} h, the volume is full in {days:.1f} days"
        yield Symptom(health.VOLUME_FILLS, "volume", text)
    if room.metadata_free < metadata_floor:
        text = f"the device of the data folder has {room.metadata_free} bytes left, and removing files needs them"
        yield Symptom(health.METADATA_FULL, "data folder", text)


def lost_mirror_symptoms(problems: Iterable[str]) -> Iterator[Symptom]:
    """Mirrors of the metadata that there could be, or were asked for."""
    return (Symptom(health.METADATA_MIRRORS, "metadata", text) for text in problems)


def shown_mirrors(mirrors: MirrorCount, *, alone: bool) -> str:
    """How many mirrors of the metadata there are, and why there are no more."""
    said = f"{mirrors.counting} of {mirrors.wanted}"
    if mirrors.counting >= mirrors.wanted:
        return said
    if not alone:
        return f"{said}: in a cluster the other nodes have the metadata"
    if mirrors.forced or mirrors.devices is None or mirrors.devices >= mirrors.wanted:
        return f"{said}: the others are made as soon as bricks take them"
    if not mirrors.devices:
        return f"{said}: no brick is on another device than the data folder"
    return f"{said}: too few devices, {mirrors.devices} with bricks beside that of the data folder"


def few_mirror_symptoms(mirrors: MirrorCount, *, alone: bool) -> Iterator[Symptom]:
    """Who has several devices expects to survive their loss; who has one does not."""
    if alone and not mirrors.forced and mirrors.devices and max(mirrors.devices, mirrors.counting) < mirrors.wanted:
        remedy = f"add a brick on another device, or say that it is enough: metadata_mirrors = {mirrors.devices}"
        text = f"metadata mirrors: {shown_mirrors(mirrors, alone=alone)}; {remedy}"
        yield Symptom(health.METADATA_MIRRORS, "devices", text)


def scrub_symptoms(scrub: ScrubStatus) -> Iterator[Symptom]:
    """A pass that is late."""
    if scrub.started and scrub.margin_s < 0:
        text = f"at the pace of now the scrub ends {-scrub.margin_s / 3600:.1f} h after its deadline"
        yield Symptom(health.SCRUB_LATE, "scrub", text)
