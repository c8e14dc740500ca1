"""The refusal of a sole node's metadata that is older than its bricks, or is a second copy (ADR 74)."""

import errno
import shlex
from collections.abc import Iterable
from pathlib import Path

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import DataBusy, VolumeMismatch
from dwd.system.host.brick_claims import claim_brick


def check_unclaimed(bricks: Iterable[Path], identity: VolumeIdentity) -> None:
    """Check that no other daemon on this host serves the bricks. Blocks. Raises DataBusy."""
    for path in () if identity.group else bricks:
        try:
            claim_brick(path, identity.volume).close()
        except OSError as error:  # any other error is reported as a failed brick
            if error.errno == errno.EADDRINUSE:
                raise DataBusy(f"brick {path}: in use by a dwd with another data directory; stop it first") from error


def outdated(
    data: Path, identity: VolumeIdentity, last: int, reached: int, *, url: str = "", daemon: str = "the daemon"
) -> VolumeMismatch:
    """Return the error for a log that ends before the entry that the bricks, or the bucket at `url`, have seen."""
    command = ["dwd", "recover", "--data", str(data.parents[1] if identity.group else data)]
    return VolumeMismatch(
        f"{data} is outdated: its log ends at entry {last}, but the volume {f'in {url}' if url else 'on its bricks'} "
        f"has reached entry {reached}. To lose nothing, start {daemon} with the data directory that "
        f"last served the volume. If that is lost, run `{shlex.join([*command, '--brick', url] if url else command)}`, "
        "which restores the newest metadata that is left"
    )
