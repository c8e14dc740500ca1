"""The advice for bricks whose directories have been renamed."""

import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BrickFault, FormatTooNew, VolumeMismatch
from dwd.model.ids import BrickId
from dwd.storage.bricks.io.identity import examine_superblock
from dwd.system.host.data_dir import DataDirectory


def moved_bricks_advice(data_dir: DataDirectory, identity: VolumeIdentity, paths: Sequence[Path]) -> str:
    """Name the bricks at `paths` that have left their recorded directories, and the remedy; empty if there are none."""
    found = {_brick_in(path, identity): path for path in paths}
    recorded = {location.id: data_dir.brick(location.path) for location in identity.bricks}
    moves = [(n, old, found[n]) for n, old in recorded.items() if n in found and _brick_in(old, identity) != n]
    if not moves:
        return ""
    cause = ", ".join(f"brick {number} has moved from {old} to {new}" for number, old, new in moves)
    if data_dir.in_cluster:  # `dwd recover` refuses a member of a cluster or of a set of regions
        command = " && ".join(shlex.join(words) for _, old, new in moves for words in _linking(old, new))
    else:
        bricks = (word for _, _, new in moves for word in ("--brick", str(new)))
        command = shlex.join(("dwd", "recover", "--data", str(data_dir.path), *bricks))
    return f"{cause}; with the daemon stopped, run `{command}`, and start it again"


def _linking(old: Path, new: Path) -> list[tuple[str, ...]]:
    is_left = old.is_dir() and not old.is_symlink()  # a former mount point
    return [("rmdir", str(old)) if is_left else ("mkdir", "-p", str(old.parent)), ("ln", "-sfT", str(new), str(old))]


def _brick_in(path: Path, identity: VolumeIdentity) -> BrickId | None:
    with suppress(BrickFault, FormatTooNew, VolumeMismatch):
        superblock, _ = examine_superblock(path)
        return superblock.brick if superblock.volume == identity.volume else None
    return None
