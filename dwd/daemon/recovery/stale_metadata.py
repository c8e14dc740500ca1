"""The check that a data directory is not older than its volume's bucket.

A daemon with outdated metadata would quarantine, and later delete, the objects that were written since.
"""

import logging
from pathlib import Path
from typing import Final

import trio

from dwd.model.errors import DwError, VolumeMismatch
from dwd.model.ids import LogIndex, VolumeId
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import present_bucket_url
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints

_WAIT_S: Final = 10.0

_log = logging.getLogger("dwd.daemon")


async def check_not_stale(data: Path, volume: VolumeId, state: State, last: LogIndex) -> None:
    """Check that no checkpoint in the bucket is beyond `last`, the end of a sole node's log. Raises VolumeMismatch.

    Call this before anything is logged, or repeated starts would catch up. It passes during an outage of the bucket.
    """
    if not state.exists or (url := present_bucket_url(state)) is None:
        return
    checkpoints = BucketCheckpoints(url, volume, state.partitions.group.id)
    try:
        with trio.fail_after(_WAIT_S):
            seals = await trio.to_thread.run_sync(checkpoints.find, abandon_on_cancel=True)
    except (DwError, trio.TooSlowError) as failure:
        _log.warning("could not compare the metadata with the checkpoints in %s: %s", url, str(failure) or "timeout")
        return
    if seals and seals[0].applied > last:
        raise VolumeMismatch(
            f"{data} is outdated: its log ends at entry {last}, but {url} has a checkpoint at entry "
            f"{seals[0].applied}. Start the daemon that last served the volume, or run `dwd recover --brick {url}` in "
            "an empty data directory"
        )
