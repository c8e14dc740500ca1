"""Offline recovery: `dwd recover`, with or without --force-new-cluster. See ADR 43.

The new state is prepared in a scratch directory. The steps that follow can each be repeated after a crash, and the log
and the state store are replaced atomically.
"""

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions
from dwd.daemon.fips_check import check_fips
from dwd.daemon.recovery.data_check import DataCheck
from dwd.daemon.recovery.detach import detach, regions_to_detach
from dwd.daemon.recovery.fencing import check_may_force, fence, has_peers, known_peers, running_peers
from dwd.daemon.recovery.installation import INDEXES_SKIPPED, group_identity, install
from dwd.daemon.recovery.later_protections import review_users, undone_after
from dwd.daemon.recovery.recovered_state import RecoveredState
from dwd.daemon.recovery.surviving_bucket import SurvivingBucket, find_bucket
from dwd.daemon.recovery.surviving_groups import SurvivingGroups, find_group, find_groups, retire_groups
from dwd.daemon.recovery.surviving_volume import SurvivingVolume, find_survivor
from dwd.daemon.recovery.unfinished import UNFINISHED, check_finished, is_unfinished, marked_unfinished
from dwd.daemon.unlocking import unlock
from dwd.model.buckets import bucket_url, is_url
from dwd.model.database_url import EMBEDDED
from dwd.model.errors import BadConfig, CorruptStore, DataBusy, DwError, NothingToDo, Refusal, StoreFailed
from dwd.model.escaping import shown_name, shown_text
from dwd.model.ids import LogIndex, NodeId, SessionId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.units import NS_PER_S
from dwd.operations.backup.io.bounded import DigestSet, scratch_database
from dwd.partitions.core import recovery_plan, settlement
from dwd.partitions.core.cuts import placements_of
from dwd.partitions.core.directory import configuration
from dwd.partitions.core.recovery_plan import Assignment
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import present_bucket, present_bucket_url
from dwd.storage.bricks.io.bucket_identity import check_superblock
from dwd.storage.bricks.io.bucket_survey import BucketSurvey
from dwd.storage.bricks.io.shard_survey import UNREFERENCED, ShardSurvey
from dwd.storage.metastore.checkpoints import released_index
from dwd.storage.metastore.database_file import read_link, write_link
from dwd.storage.metastore.diverged_file import check_not_diverged
from dwd.storage.metastore.mirror import MirrorDirectory
from dwd.storage.metastore.recovery_sources import NewestState, find_newest
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.system.host.brick_claims import claim_brick
from dwd.system.host.data_dir import DIVERGED, DataDirectory
from dwd.system.host.key_source import remember, source_of
from dwd.system.host.user_files import expand_tilde
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.recovery import RecoverReport, RecoverRequest

_STEPS: Final = 4
_MEMBER: Final = (
    "this node is a cluster member, and restoring older metadata could undo votes and changes that it acknowledged. "
    "If the cluster has a quorum, start the daemon to fetch the metadata from the leader; if it does not start, run "
    "`dwd node remove` on another node and rejoin with an empty data directory. If the quorum is lost for good, run "
    "`dwd recover --force-new-cluster`"
)
_DATABASE: Final = (
    "this volume's log is in PostgreSQL, from which the daemon restores its metadata: start it in an empty data "
    "directory with its --brick and --metadata options. If the database is lost too, run `dwd recover --brick "
    "s3://BUCKET/PREFIX` in an empty data directory"
)
_DATABASE_DETACHED: Final = (
    "this volume's log was in PostgreSQL, and the recovered volume no longer uses it. If that database still exists, "
    "it has the changes that this state lacks: instead of recovering, start a daemon with --brick and --metadata"
)
_BUCKET_TAKEN: Final = "any daemon that still runs the old volume loses access to the bucket; revoke its credentials"
_RELEASED: Final = (
    "free space was short, so data that was deleted or replaced after this state was not kept for it; restore the "
    "damaged files from a backup"
)
_QUARANTINED: Final = f"shards that this state does not know are kept in BRICK/{UNREFERENCED}"
_UNMOUNT: Final = "unmount every existing mount of this volume; its cache may show changes that were lost"
_MISSING: Final = (
    "no copy of these partitions was found: {} (groups without metadata: {}). Copy groups/N from the data directory of "
    "a stopped node that has it, or name that node's bricks with --brick. With --abandon-partitions, they become empty "
    "directories"
)
_DISAGREES: Final = (
    "this replica of group {} does not have the outcome of the latest move of these partitions: {}. Use a newer "
    "replica, or stop all nodes and run `dwd recover --force-new-cluster`"
)
_FORMER_REPLICAS: Final = (
    "keep each of nodes {} stopped until it has been removed from the cluster, or until its DATA/groups/{} and that "
    "group's mirrors have been deleted; otherwise two copies of the group can run"
)
_FENCED: Final = (
    "the former members can no longer connect to this node, but a majority of them can still form their own cluster",
    "keep the former members stopped, and rejoin them only with empty data directories and bricks",
    "the cluster has a new CA: earlier join tokens and metrics client certificates are invalid",
)


def recover(options: ServeOptions, request: RecoverRequest, show: Callable[[Progress], None]) -> RecoverReport:
    """Restore the newest usable metadata of a stopped node. Blocks.

    Raises:
        Refusal: recovery is unsafe or a daemon is running; nothing was changed.
        Fault: no usable metadata exists, or a disk failed.
    """
    check_fips(options)
    data, named = (
        options.data,
        [Path(os.path.abspath(expand_tilde(path))) for path in request.brick if not is_url(path)],
    )
    urls = {bucket_url(text) for text in request.brick if is_url(text)}
    if len(urls) > 1:
        raise Refusal("a volume has only one bucket")
    has_database = read_link(data) is not None or options.metadata not in {None, EMBEDDED}
    if has_database and not (urls and (data / "identity").exists()):  # otherwise the daemon has advised this
        raise Refusal(_DATABASE)
    if request.group is not None:
        _check_group_options(request)
    try:
        survivor = find_survivor(data, named, options.brick_paths, urls.pop() if urls else options.bucket)
        if survivor.identity.group:
            raise BadConfig(f"{data} belongs to a group; use the node's data directory, two levels above it")
        source = unlock(data, source_of(request), survivor.identity)
        with ExitStack() as stack:
            directory = None
            if not request.dry_run or (data / "lock").exists():
                directory = stack.enter_context(closing(DataDirectory.open(data)))
            stack.enter_context(_bricks_locked(survivor))
            if not survivor.identity.made:
                raise NothingToDo(
                    f"the creation of the volume in {data} was interrupted; start the daemon to finish it"
                )
            if directory is None or request.dry_run:
                scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dwd-recover-"))) / "state.db"
                return _Recovery(data, None, survivor, request, scratch, show).run()
            remember(data, source)
            directory.finish_restoring()
            scratch = directory.begin_restoring().store
            stack.callback(shutil.rmtree, scratch.parent.parent, ignore_errors=True)
            return _Recovery(data, directory, survivor, request, scratch, show).run()
    except OSError as error:
        raise StoreFailed(
            f"{error.filename or data}: {error.strerror}; fix this and run `dwd recover` again"
        ) from error


def _check_group_options(request: RecoverRequest) -> None:
    if request.force_new_cluster or request.abandon_partitions or request.brick:
        raise Refusal("--group cannot be combined with --force-new-cluster, --abandon-partitions or --brick")
    if request.detach:
        raise Refusal("--group cannot be combined with --detach, because a volume with partitions has no regions")
    if request.suspend_users:
        raise Refusal("--group cannot be combined with --suspend-users, because users are stored in the root group")


@contextmanager
def _bricks_locked(survivor: SurvivingVolume) -> Iterator[None]:
    with ExitStack() as stack:
        for path in survivor.bricks.values():
            try:
                stack.enter_context(claim_brick(path, survivor.identity.volume))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                raise DataBusy(f"brick {path}: in use by another dwd; stop it first") from error
            if (mirror := MirrorDirectory.of(path)).read_set() is not None:
                stack.callback(os.close, mirror.lock())
        yield


@attrs.frozen
class _Recovery:
    """One run of the command."""

    data: Path
    data_dir: DataDirectory | None  # None in a dry run
    survivor: SurvivingVolume
    request: RecoverRequest
    scratch: Path
    show: Callable[[Progress], None]

    def run(self) -> RecoverReport:
        survivor, identity = self.survivor, self.survivor.identity
        self.show(Progress(0, _STEPS, "steps", "searching for metadata"))
        newest = self._search()
        damage = (*survivor.damage, *newest.damage)
        with closing(SqliteStore.open(self.scratch, identity.volume)) as store, ExitStack() as stack:
            recovered = RecoveredState(store, identity.node)
            self.show(Progress(1, _STEPS, "steps", "replaying the log"))
            log = newest.log
            changed = recovered.replay(() if log is None else log.entries_after(identity.volume, newest.applied))
            peers = known_peers(self.data, identity.node, recovered.state, None if log is None else log.members)
            if recovered.state.find_node(identity.node) is not None and not (self.data / "cluster").is_dir():
                damage += (f"{self.data / 'cluster'} is missing",)
            report = RecoverReport(
                outcome="healthy",
                dry_run=self.request.dry_run,
                volume=identity.volume.hex(),
                node=identity.node,
                summary="the metadata is intact; nothing was changed",
                index=newest.reached,
            )
            scratch = Path(
                stack.enter_context(
                    tempfile.TemporaryDirectory(dir=self.scratch.parent.parent if self.data_dir else None)
                )
            )
            if self.request.group is not None:
                check_finished(self.data)
                if damage:
                    raise Refusal(f"the root group's metadata on this node is damaged: {'; '.join(damage)}")
                return self._force_group(stack, self.request.group, recovered.state, scratch, report)
            groups = SurvivingGroups()
            if not peers or self.request.force_new_cluster:  # otherwise their leaders repair them
                groups = find_groups(stack, self.data, survivor, recovered.state, scratch)
            damage += (*groups.damage, *([UNFINISHED] if is_unfinished(self.data) else []))
            detaches = self.request.detach and region_rows.has_peers(recovered.state)
            if not (damage or survivor.adopted or detaches or (peers and self.request.force_new_cluster)):
                return report
            warnings = self._check(recovered, newest, peers)
            report = replace(report, detached_regions=regions_to_detach(recovered.state, is_requested=detaches))
            report = replace(report, problems=_shown(*damage), warnings=_shown(*warnings, *newest.skipped))
            report = self._describe(report, newest, changed, peers)
            return self._rebuild(recovered, newest, peers, groups, report)

    def _search(self) -> NewestState:
        survivor, is_forced = self.survivor, self.request.force_new_cluster
        own = [path for number, path in survivor.bricks.items() if number not in survivor.adopted]
        trust_own = not (survivor.damage or is_forced)  # a member may have restarted empty to wait for a leader
        in_bucket = [] if survivor.bucket is None else survivor.bucket.bases()
        # Otherwise the directory of any stopped standby would do to evict the owner.
        contests = read_link(self.data) is not None and not self.request.dry_run
        claim = None if survivor.bucket is None else survivor.bucket.claim(contests=contests)
        claimed = 0 if claim is None else claim.index
        try:
            return find_newest(
                self.data, survivor.identity, own, self.scratch, trust_own=trust_own, more=in_bucket, claimed=claimed
            )
        except CorruptStore as failure:
            if not is_forced and has_peers(self.data, survivor.identity.node):
                raise Refusal(_MEMBER) from failure
            raise

    def _check(self, recovered: RecoveredState, newest: NewestState, peers: Mapping[NodeId, str]) -> list[str]:
        """Refuse what is unsafe, and return warnings."""
        state, identity = recovered.state, self.survivor.identity
        if peers and not self.request.force_new_cluster:
            raise Refusal(_MEMBER)
        if not state.exists:
            raise Refusal("this node has not received the volume's metadata; recover another node")
        if not peers:
            check_not_diverged(self.data)
        absent = (location for location in identity.bricks if location.id not in self.survivor.bricks)
        warnings = [
            f"brick {location.id} is not at {self.data / location.path}; its shards count as missing"
            for location in absent
        ]
        if peers:
            members = None if newest.log is None else newest.log.members
            warnings += [*check_may_force(self.data, identity.node, state, members, peers), *_FENCED]
        claim = None if self.survivor.bucket is None else self.survivor.bucket.claim(contests=False)
        if claim is not None and claim.state == "serving":
            warnings.append(f"{claim.daemon} has not stopped cleanly; if it is still running, do not recover")
        if identity.database:
            warnings.append(_DATABASE_DETACHED)
        if (self.data / DIVERGED).exists():
            warnings.append("this node's metadata had diverged from the other replicas; run `dwd fsck`")
        return warnings

    def _describe(
        self, report: RecoverReport, newest: NewestState, changed: int | None, peers: Mapping[NodeId, str]
    ) -> RecoverReport:
        """Add the source of the state, its age and what it may lack."""
        source, as_of = _source(newest), _state_time(newest, changed)
        lost = [] if self._is_complete(newest) else [f"changes made after {_format_time(as_of)}"]
        if peers:
            lost.append(f"changes that the cluster committed after log entry {newest.reached} without this node")
        outcome = "forced" if peers else "recovered"
        done = "made this node the only member of its cluster" if peers else "restored the metadata"
        if report.detached_regions:
            done += " and detached the volume from its regions"
            lost.append("changes made in other regions that had not arrived here")
        return replace(
            report,
            outcome=outcome,
            summary=f"dry run: this would have {done}" if report.dry_run else f"{done}; start the daemon",
            source=shown_text(source),
            state_time=as_of,
            age_s=float(max(0, int(time.time()) - as_of)),
            may_be_lost=tuple(lost),
            removed_nodes=tuple(sorted(peers)),
        )

    def _is_complete(self, newest: NewestState) -> bool:
        """Return whether the state has every change that this node logged."""
        log = newest.log
        is_own = log is not None and log.directory == self.data / "wal" and log.is_intact
        return is_own and newest.reached == newest.highest and not self.survivor.damage

    def _rebuild(
        self,
        recovered: RecoveredState,
        newest: NewestState,
        peers: Mapping[NodeId, str],
        groups: SurvivingGroups,
        report: RecoverReport,
    ) -> RecoverReport:
        state, version = recovered.state, max(self.survivor.identity.version, recovered.state.version)
        identity = replace(self.survivor.identity, version=version, database=False)
        is_fenced = bool(peers) or (state.find_node(identity.node) is not None and not (self.data / "cluster").is_dir())
        index = LogIndex(max(newest.highest, groups.highest_root_index) + INDEXES_SKIPPED)
        planned = recovery_plan.plan(state.partitions, groups.tables) if groups.ids else {}
        report = self._review_plan(state, groups, planned, report)
        self.show(Progress(2, _STEPS, "steps", "checking the shards"))
        state.begin(index, time.time_ns(), 0, SessionId(b""))
        bucket, report = self._take_bucket(recovered), self._review_protections(state, report)
        identity = replace(identity, bucket=bucket.url if bucket and identity.bucket else identity.bucket)
        recovered.remove_peers()
        if report.detached_regions:
            report, is_fenced = replace(report, warnings=(*report.warnings, *_shown(*detach(recovered)))), True
        if is_fenced:
            recovered.forget_authority()
        recovered.close_sessions(keep_own=self._is_complete(newest) and not groups.ids)
        recovered.match_bricks(identity, self.survivor.superblocks)
        with scratch_database() as database:
            in_bucket = BucketSurvey(bucket.url, bucket.superblock.brick, database) if bucket else None
            check = DataCheck(ShardSurvey(self.survivor.bricks, in_bucket), DigestSet(database))
            if groups.ids:
                self._settle(recovered, groups, planned, check)
            check.add(recovered)
            self.show(Progress(3, _STEPS, "steps", "installing the metadata"))
            report = check.finish(report)
        warnings = [_QUARANTINED] if report.shards_set_aside else []
        warnings += [_BUCKET_TAKEN] if bucket else []
        warnings += [_RELEASED] if report.damaged_files_total and self._was_short_of_space(newest, groups) else []
        warnings += [_UNMOUNT] if report.may_be_lost or groups.ids else []
        if self.data_dir is not None:
            if is_fenced:
                fence(self.data, identity, state.find_node(identity.node))
            recovered.store.close()
            warnings += self._install(self.data_dir, identity, index, newest, groups)
            warnings += _upload(bucket, self.data_dir, identity, groups) if bucket else []
            report = replace(report, replaced_files=shown_text(str(self.data / "damaged")))
        return replace(report, warnings=(*report.warnings, *_shown(*warnings)))

    def _install(
        self,
        data_dir: DataDirectory,
        identity: VolumeIdentity,
        index: LogIndex,
        newest: NewestState,
        groups: SurvivingGroups,
    ) -> list[str]:
        """Put the states of all groups in place. Return warnings."""
        warnings = []
        with marked_unfinished(self.data) if groups.ids or is_unfinished(self.data) else nullcontext():
            for group, found in groups.found.items():
                warnings += found.install(self.survivor, group_identity(self.data, identity, group))
            warnings += install(self.survivor, data_dir, identity, index, newest, self.scratch)
            retire_groups(self.data, groups.ended)
        write_link(self.data, None)
        return warnings

    def _review_protections(self, state: State, report: RecoverReport) -> RecoverReport:
        """Warn of the protections that may be lost, and suspend the users if that was requested."""
        notices = [undone_after(report.state_time or 0)] if report.may_be_lost else []
        if notices or self.request.suspend_users:
            notices += review_users(state, suspend=self.request.suspend_users)
        return replace(report, warnings=(*report.warnings, *notices))

    def _was_short_of_space(self, newest: NewestState, groups: SurvivingGroups) -> bool:
        """Return whether segments that one of the restored states may refer to were removed for lack of space."""
        states = {0: newest, **{group: found.newest for group, found in groups.found.items()}}
        bricks = self.survivor.bricks.values()
        return any(released_index(bricks, group) > state.reached for group, state in states.items())

    def _review_plan(
        self, root: State, groups: SurvivingGroups, planned: Mapping[int, Assignment], report: RecoverReport
    ) -> RecoverReport:
        """Report what the partitions may lack. Raises Refusal."""
        paths = _shown_paths(root, planned)
        missing = tuple(path for partition, path in paths.items() if planned[partition].is_missing)
        if missing and not (self.request.abandon_partitions or self.request.dry_run):
            raise Refusal(_MISSING.format(", ".join(missing), ", ".join(map(str, groups.lost)) or "unknown"))
        lost, warnings = list(report.may_be_lost), list(report.warnings)
        for partition, path in paths.items():
            assignment = planned[partition]
            source = groups.found.get(assignment.group or 0)
            if assignment.is_missing:
                lost.append(f"everything in {path}")
            elif source is not None and (report.removed_nodes or not source.is_complete):
                lost.append(f"changes made in {path} after {_format_time(_state_time(source.newest, source.changed))}")
            elif assignment.is_outdated:
                lost.append(f"changes made in {path} since it left group {assignment.group}")
            if assignment.is_unnamed:
                warnings.append(f"partition {partition} is newer than the root group's state and is now {path}")
        return replace(
            report,
            may_be_lost=tuple(lost),
            missing_partitions=missing,
            kept_groups=tuple(groups.found),
            ended_groups=groups.ended,
            warnings=tuple(warnings),
        )

    def _settle(
        self, recovered: RecoveredState, groups: SurvivingGroups, planned: Mapping[int, Assignment], check: DataCheck
    ) -> None:
        """Carry out a plan in the root group, and then in one group after another."""
        root, identity = recovered.state, self.survivor.identity
        in_volume = partial(_in_volume, _shown_paths(root, planned))
        check.add_snapshots(recovery_plan.incomplete_snapshots(root, planned, None))
        settlement.keep_assigned(root, planned)
        settlement.publish(root, planned, partial(recovered.flush_if_full, root.index))
        settlement.place_groups(root, identity.node, groups.found, groups.ended)
        for group, found in groups.found.items():
            self.show(Progress(2, _STEPS, "steps", f"checking the shards of group {group}"))
            with found.opened(identity) as other:
                root.volume.next_number = max(root.volume.next_number, other.state.volume.next_number)
                settlement.configure(other.state, configuration(root, root.index, group, (identity.node,)))
                settlement.keep_assigned(other.state, planned)
                check.add(other, in_volume)
                check.add_snapshots(recovery_plan.incomplete_snapshots(root, planned, other.state))

    def _force_group(
        self, stack: ExitStack, group: int, root: State, scratch: Path, report: RecoverReport
    ) -> RecoverReport:
        """Make this node's replica the only member of a group. The root group then gives it new replicas."""
        node, placement = self.survivor.identity.node, placements_of(root).get(group)
        if placement is None or not placement.founded or node not in placement.running:
            raise Refusal(f"node {node} has no replica of group {group}; see `dwd partition ls`")
        surviving_group = find_group(stack, self.data, self.survivor, group, scratch / "group.db")
        as_of = _state_time(surviving_group.newest, surviving_group.changed)
        if moved := recovery_plan.disagreements(root.partitions, surviving_group.table):
            raise Refusal(_DISAGREES.format(group, ", ".join(map(str, moved))))
        others = [other for other in placement.running if other != node]
        done = f"made this node the only member of group {group}"
        report = replace(
            report,
            outcome="forced",
            summary=f"dry run: this would have {done}" if report.dry_run else f"{done}; start the daemon",
            source=shown_text(_source(surviving_group.newest)),
            index=surviving_group.newest.reached,
            state_time=as_of,
            age_s=float(max(0, int(time.time()) - as_of)),
            may_be_lost=(f"changes that group {group} committed after {_format_time(as_of)} without this node",),
            warnings=(*self._replica_warnings(root, group, others), _UNMOUNT),
        )
        if self.data_dir is None:
            return report
        url, brick = present_bucket_url(root), present_bucket(root)
        with surviving_group.opened(self.survivor.identity) as recovered, scratch_database() as database:
            survey = ShardSurvey(self.survivor.bricks, BucketSurvey(url, brick.id, database) if url and brick else None)
            recovered.skip_used_numbers(survey.highest_epoch())
            recovered.flush(surviving_group.index)
        problems = surviving_group.install(self.survivor, group_identity(self.data, self.survivor.identity, group))
        return replace(
            report,
            warnings=(*report.warnings, *_shown(*problems)),
            replaced_files=shown_text(str(surviving_group.directory / "damaged")),
        )

    def _replica_warnings(self, root: State, group: int, others: list[NodeId]) -> Iterator[str]:
        """Warn of the group's other replicas. A running one is no reason to refuse, because it may be empty."""
        peers = known_peers(self.data, self.survivor.identity.node, root, None)
        if others:
            yield _FORMER_REPLICAS.format(", ".join(map(str, others)), group)
        for node in sorted(running_peers(self.data, {node: peers[node] for node in others if node in peers})):
            yield f"node {node} is running: unless its replica is lost, start this daemon instead, which loses nothing"

    def _take_bucket(self, recovered: RecoveredState) -> SurvivingBucket | None:
        """Fence the former users of the state's bucket, before its objects are listed, and record that."""
        bucket, url = self.survivor.bucket, recovered.bucket_url()
        if bucket is None and url is not None:
            bucket = find_bucket(url)
        if bucket is None:
            return None
        check_superblock(bucket.url, bucket.superblock, self.survivor.identity.volume, bucket.superblock.brick)
        recovered.match_bucket(bucket.url, bucket.superblock)
        if self.data_dir is not None:
            bucket = bucket.taken_over()
            recovered.match_bucket(bucket.url, bucket.superblock)
        return bucket


def _upload(
    bucket: SurvivingBucket, data_dir: DataDirectory, identity: VolumeIdentity, groups: SurvivingGroups
) -> list[str]:
    """Store the new states in the bucket, so that a second recovery continues from them. Return warnings."""
    directories = {ROOT_GROUP: data_dir.path, **{group: found.directory for group, found in groups.found.items()}}
    try:
        for group in sorted(directories, reverse=True):  # the target of a move before its source
            path = directories[group] / data_dir.store.relative_to(data_dir.path)
            with closing(SqliteStore.open(path, identity.volume)):
                bucket.checkpoints(group).upload(path, replace(identity, group=group), None, before_seal=lambda: None)
    except DwError as failure:
        return [f"no checkpoint was uploaded: {failure}"]
    return []


def _shown_paths(root: State, planned: Mapping[int, Assignment]) -> dict[int, str]:
    return {partition: shown_name(path) for partition, path in recovery_plan.paths(root, planned).items()}


def _in_volume(paths: Mapping[int, str], shown: str) -> str:
    """Convert a path of a group other than the root group, which begins with the id of a partition."""
    partition, separator, rest = shown[1:].partition("/")
    return paths[int(partition)] + separator + rest if partition.isdecimal() and int(partition) in paths else shown


def _source(newest: NewestState) -> str:
    base, log = newest.base, newest.log
    source = f"{base.kind} {base.path}"
    if log is not None and log.last > newest.applied and base.applied != 0:
        source += f" and {log.last - newest.applied} entries of the log in {log.directory}"
    return source


def _state_time(newest: NewestState, changed: int | None) -> int:
    """Return the Unix time up to which a state has all changes. `changed` is that of its last replayed command."""
    base = newest.base
    stored = base.taken or (os.stat(base.path).st_mtime_ns if os.path.exists(base.path) else time.time_ns())
    return (changed or stored) // NS_PER_S


def _format_time(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def _shown(*texts: str) -> tuple[str, ...]:
    return tuple(map(shown_text, texts))
