"""Selection of the bricks that hold metadata mirrors.

Bricks on the same device fail together. A brick on the data directory's device, or on a device that already has a
mirror, is therefore chosen only when the mirror count is set explicitly.
"""

from collections.abc import Collection, Mapping

import attrs

from dwd.model.ids import BrickId


@attrs.frozen
class MirrorCount:
    """The actual and desired numbers of metadata mirrors."""

    counting: int
    wanted: int
    forced: bool  # the desired number was set explicitly
    devices: int | None  # devices with working bricks, excluding the data directory's; None until probed


def choose_mirrors(
    devices: Mapping[BrickId, int], own_device: int, kept: Collection[BrickId], wanted: int, *, forced: bool
) -> list[BrickId]:
    """Choose up to `wanted` bricks for mirrors, preferring those in `kept`.

    `devices` maps each brick to its device. Unless `forced` is set, each mirror must be on a separate device.
    """
    chosen: list[BrickId] = []
    used = {own_device}
    ranked = sorted(devices, key=lambda brick: (brick not in kept, brick))
    for brick in ranked:
        if len(chosen) < wanted and devices[brick] not in used:
            chosen.append(brick)
            used.add(devices[brick])
    if forced:
        chosen += [brick for brick in ranked if brick not in chosen][: wanted - len(chosen)]
    return chosen
