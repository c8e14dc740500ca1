"""The guard that keeps an old or second copy of the metadata away from the volume's bucket (ADR 74)."""

import math
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, Literal, TypeVar

import trio
from msgspec.structs import replace

from dwd.codec.json_record import decode_record
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.ownership import Ownership, this_daemon
from dwd.daemon.recovery.stale_metadata import outdated
from dwd.model.errors import BrickFault, DataBusy, DwError, Fenced, Unreachable, VolumeMismatch
from dwd.model.escaping import shown_text
from dwd.model.ids import BrickId, LogIndex
from dwd.ports import Brick
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import OpenBucket, present_bucket, present_bucket_url
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.term_marks import read_history
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.bucket_claims import CONTEST_S, Claim, ClaimObject
from dwd.system.host.durable_files import file_errors, replace_file, sync_directory
from dwd.system.runtime.background import Attempt, run_periodic
from dwd.wire import health
from dwd.wire.health import Symptom

_POLL_S: Final = CONTEST_S / 3
_ADVANCE_S: Final = 10.0  # between writes that only raise the index
_REQUEST_S_MAX: Final = CONTEST_S + 10.0
_STOP_S_MAX: Final = 2.0
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_T = TypeVar("_T")


class ClusterBucketGuard:
    """The record of a cluster's progress in its bucket, which outlasts a restore of all data directories."""

    def __init__(self, data: Path, identity: VolumeIdentity, consensus: Consensus, state: State) -> None:
        self._data, self._identity, self._consensus, self._state = data, identity, consensus, state
        self._reached = 0  # according to the bucket
        self.is_pending = False  # the bucket has been unavailable since the start

    def _current_object(self) -> ClaimObject | None:
        record = None if self._consensus.alone else present_bucket(self._state)
        if record is None or (url := present_bucket_url(self._state)) is None:
            return None
        return ClaimObject(url, record.uuid, self._identity.group)

    async def check(self) -> None:
        """Keep a log that is older than the bucket from being elected. Raises VolumeMismatch if that is too late."""
        stored = self._current_object()
        self.is_pending = stored is not None
        if stored is not None:
            with closing(stored), Attempt("bucket-claim", Unreachable):
                await self._compare(stored)

    async def _compare(self, stored: ClaimObject) -> None:
        if (claim := await _request(stored.read)) is not None:
            if claim.history is not None and claim.history.conflicts_with(read_history(self._consensus, self._state)):
                raise VolumeMismatch(
                    f"{self._data} is outdated: {shown_text(claim.daemon)} has served {stored.url} with another copy "
                    f"of the metadata. {_cluster_remedy(stored.url)}"
                )
            self._reached = claim.index
            self._consensus.expect_committed(LogIndex(claim.index))
        self.is_pending = False

    async def run(self) -> None:
        """Repeat a postponed check until it has passed. Raises VolumeMismatch to stop the daemon."""
        while self.is_pending:
            await trio.sleep(_POLL_S)
            await self.check()

    async def lead(self) -> None:
        """Record the progress of the log until cancelled. Raises as run() does."""
        await run_periodic("bucket-progress", _ADVANCE_S, self._record, at_once=True, retry_on=Unreachable)

    async def before_stop(self) -> None:
        """Record the leader's latest progress if that is quick."""
        if self._consensus.leads:
            with trio.move_on_after(_STOP_S_MAX), Attempt("bucket-progress", Unreachable):
                await self._record()

    async def _record(self) -> None:
        if self._consensus.applied > self._reached and (stored := self._current_object()) is not None:
            with closing(stored):
                await self._compare(stored)
                if (own := read_history(self._consensus, self._state)).index > self._reached:
                    await self._consensus.barrier()
                    history = None if self._identity.group else own  # `dwd recover --group` forks it on purpose
                    claim = Claim(own.index, this_daemon(self._data), "", "", "stopped", history)
                    await _request(partial(stored.write, claim))
                    self._reached = own.index

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding while this node waits for a log that is as new as the bucket."""
        node, is_behind = self._identity.node, self._consensus.statistics().last < self._reached
        if is_behind and not self._consensus.leader and (url := present_bucket_url(self._state)):
            text = f"node {node} is older than its bucket, and waits for a node with the current log"
            yield Symptom(health.NODE_RECOVERING, f"node {node} and its bucket", f"{text}. {_cluster_remedy(url)}")


def _cluster_remedy(url: str) -> str:
    return (
        "To lose nothing, start the nodes with the data directories that last served the volume. If all are lost, stop "
        f"the nodes and run `dwd recover --force-new-cluster --brick {url}` on one"
    )


class BucketGuard:
    """The holder of this daemon's claim. While the node has peers, `cluster` takes its place."""

    def __init__(
        self, data: Path, identity: VolumeIdentity, consensus: Consensus, state: State, ownership: Ownership | None
    ) -> None:
        self._data = data
        self._identity = identity
        self._consensus = consensus
        self._state = state
        self._ownership = ownership
        status = data.stat()
        self._directory = f"{_BOOT_ID.read_text().strip()} {status.st_dev} {status.st_ino}"
        self._object: ClaimObject | None = None
        self._unverified: LogIndex | None = None  # the end of the log at the start, until it has been compared
        self._postponed = data / "store/unverified"  # the same of an earlier start; replaced along with the store
        self._is_held = False
        self._replaced: Claim | None = None  # the previous daemon's
        self._written_at = -math.inf
        self.cluster: Final = ClusterBucketGuard(data, identity, consensus, state)

    async def check(self, last: LogIndex) -> None:
        """Check the metadata, whose log ends at `last`, before anything is logged. Raises DataBusy, VolumeMismatch.

        During an outage of the bucket the check is postponed, and the bucket stays offline until it has passed.
        """
        if (stored := self._current_object()) is not None:
            self._unverified = last
            with Attempt("bucket-claim", Unreachable):
                await self._verify(stored)
            if not self._is_held and not self._postponed.exists():
                with file_errors(self._postponed):
                    replace_file(self._postponed, b"%d" % last)

    def open(self, open_bucket: OpenBucket, url: str, brick: BrickId) -> Brick:
        """Open the bucket unless the check is pending. Blocks. Raises BrickFault, Refusal."""
        opened = open_bucket(url, brick)  # first, because its error explains an outage
        if self._unverified is not None or self.cluster.is_pending:
            raise BrickFault(f"{url} has not yet been compared with this node's metadata")
        return opened

    async def begin(self) -> None:
        """Claim the bucket before anything is served. Raises as run() does."""
        if self._unverified is None and self._current_object() is not None:
            await self._consensus.try_flush()
            with Attempt("bucket-claim", Unreachable):
                await self._maintain()

    async def run(self) -> None:
        """Keep the claim current until cancelled. Raises DataBusy, Fenced or VolumeMismatch to stop the daemon."""
        await run_periodic("bucket-claim", _POLL_S, self._maintain, retry_on=Unreachable)

    async def at_stop(self) -> None:
        """Release the claim if that is quick. Otherwise, the next daemon has to contest it."""
        if (stored := self._current_object()) is not None:
            with closing(stored), trio.move_on_after(_STOP_S_MAX), Attempt("bucket-claim", Unreachable):
                if self._is_held and self._may_write():
                    await _request(partial(stored.write, self._own("stopped")))

    def _current_object(self) -> ClaimObject | None:
        record = present_bucket(self._state) if self._consensus.alone else None
        if record is None or (url := present_bucket_url(self._state)) is None:
            if self._unverified is not None:
                with file_errors(self._postponed):
                    self._postponed.unlink(missing_ok=True)
            self._object, self._unverified = None, None
        elif self._object is None or self._object.uuid != record.uuid:
            self._object, self._is_held = ClaimObject(url, record.uuid), False
        return self._object

    def _own(self, state: Literal["serving", "stopped"] = "serving") -> Claim:
        shipper = None if self._ownership is None else self._ownership.shipper
        database = shipper.instance if shipper else ""
        return Claim(self._consensus.durable_index, this_daemon(self._data), self._directory, database, state)

    def _may_write(self) -> bool:
        shipper = None if self._ownership is None else self._ownership.shipper
        return not self._identity.group and (shipper is None or shipper.has_lease())

    async def _verify(self, stored: ClaimObject) -> None:
        claim = None if self._identity.group else await _request(partial(stored.contest, self._own()))
        if (last := self._unverified) is not None:
            seals = await _request(BucketCheckpoints(stored.url, self._identity.volume, self._identity.group).find)
            reached = max([claim.index if claim else 0, *(seal.applied for seal in seals)])
            daemon = shown_text(claim.daemon) if claim else "the daemon"
            with file_errors(self._postponed):
                if (
                    claim
                    and self._postponed.exists()
                    and decode_record(self._postponed.read_bytes(), int) < claim.index
                ):
                    raise VolumeMismatch(
                        f"{self._data} is outdated, and was started while {stored.url} was unavailable. Start {daemon} "
                        "with the data directory that last served the volume. If that is lost, run `dwd recover "
                        f"--brick {stored.url}` in an empty data directory"
                    )
                if self._postponed.exists():
                    self._postponed.unlink()
                    sync_directory(self._postponed.parent)
            if reached > last:
                raise outdated(self._data, self._identity, last, reached, url=stored.url, daemon=daemon)
        self._unverified, self._is_held, self._replaced = None, True, claim

    async def _maintain(self) -> None:
        if (stored := self._current_object()) is None:
            return
        if not self._is_held:
            await self._verify(stored)
        if not self._may_write():
            return
        claim, own = await _request(stored.read), self._own()
        if claim is not None and claim != self._replaced and not claim.shares_log_with(own):
            raise Fenced(f"{shown_text(claim.daemon)} has taken over {stored.url} with a copy of the metadata")
        is_recent = trio.current_time() < self._written_at + _ADVANCE_S
        if claim != (replace(own, index=claim.index) if claim and is_recent else own) and self._may_write():
            await _request(partial(stored.write, own))
            self._written_at = trio.current_time()


async def _request(call: Callable[[], _T]) -> _T:
    """Make requests to the bucket. Raises DataBusy, or Unreachable for any other failure."""
    try:
        with trio.fail_after(_REQUEST_S_MAX):
            return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
    except DataBusy:
        raise
    except (DwError, trio.TooSlowError) as failure:
        raise Unreachable(f"the bucket is unavailable: {str(failure) or 'timeout'}") from failure
