"""The `dwd partition` commands, as the leader of the root group performs them."""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from heapq import nsmallest
from typing import Final

import attrs

from dwd.model import cluster_version
from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import InodeNumber, NodeId, inode_bucket
from dwd.model.inode import Inode
from dwd.model.limits import PARTITIONED_DIRECTORIES_MAX
from dwd.model.partition_ids import ROOT_GROUP, partition_of, root_name
from dwd.partitions.controller import Controller
from dwd.partitions.core.directory import REPLICAS
from dwd.partitions.groups import Groups
from dwd.partitions.monitor import group_state
from dwd.partitions.mover import MoveProgress
from dwd.partitions.paths import PartitionPaths, locate
from dwd.partitions.survey import NodeWeight, Survey
from dwd.statemachine.cluster.bricks import has_bucket
from dwd.statemachine.namespace.locate import check_expected, resolve
from dwd.statemachine.schema.partition_commands import EnablePartitions
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin import partitions as commands
from dwd.wire.group_messages import FindPartition, PartitionFound

_BUSIEST_MAX: Final = 20
_LISTED_MAX: Final = 1000


@attrs.frozen
class PartitionCommands:
    """The handlers. Each raises DwError."""

    _metadata: Metadata
    _mounts: Mounts
    _groups: Groups
    _survey: Survey
    _controller: Controller
    _paths: PartitionPaths
    _has_database: bool
    _older_mounts: Callable[[], Awaitable[Sequence[str]]]  # of all nodes

    async def enable(self, request: commands.PartitionEnableRequest) -> commands.PartitionEnableReport:
        """Make a directory partitioned."""
        await self._mounts.flush()
        state = self._metadata.state
        self._check_supported()
        directory = self._directory(request.path)
        check_expected(request.path, directory.number, request.if_inode)
        if partition_of(directory.number):
            raise Refusal(f"{request.path} is in a partition, and partitions cannot be nested")
        is_new = directory.number not in state.partitions.directories
        if is_new and len(state.partitions.directories) >= PARTITIONED_DIRECTORIES_MAX:
            raise Refusal(f"the volume has {PARTITIONED_DIRECTORIES_MAX} partitioned directories, which is the limit")
        if not state.partitions.in_use and (older := await self._older_mounts()):
            raise Refusal(f"these mounts run a release without partitions; remount them first: {', '.join(older)}")
        warnings = [commands.EXDEV_NOTE]
        if is_new and (existing := directory.links - 2):
            warnings.append(f"its {existing} existing subdirectories are not partitions; see `dwfs import`")
        if is_new and not request.dry_run:
            await self._mounts.share()
            await self._metadata.perform(EnablePartitions(directory.number))
        if not request.dry_run:  # an earlier attempt may have been interrupted here
            await self._metadata.barrier()
            await self._mounts.flush()  # a mount with a write lease would still create ordinary directories
            await self._mounts.recalling.recall_writers(but=())
        changed = is_new and not request.dry_run
        return commands.PartitionEnableReport(
            path=request.path, changed=changed, dry_run=request.dry_run, warnings=tuple(warnings)
        )

    def _check_supported(self) -> None:
        state = self._metadata.state
        cluster_version.require(state.version, cluster_version.PARTITIONS, "partitions")
        if state.volume.region:
            raise Refusal(Combination.PARTITIONS_REGIONS.message)
        if state.volume.is_leaving_group:
            raise Refusal("the volume is still removing the records of its former regions; try again later")
        if inode_bucket(InodeNumber(state.volume.next_number)):
            cluster_version.require(state.version, cluster_version.LEAVING_REGIONS, "partitions in a former region")
        if self._has_database:
            raise Refusal(Combination.POSTGRESQL_PARTITIONS.message)
        if has_bucket(state):
            cluster_version.require(state.version, cluster_version.SPANNING_FEATURES, "partitions on a bucket")

    def _directory(self, path: str) -> Inode:
        """Return a directory of the root group, or a stub."""
        state = self._metadata.state
        location = locate(state, read_name(path))
        if location.partition is not None and location.path != b"/" + root_name(location.partition.id):
            raise Refusal(f"{path} is inside the partition {self._shown(location.partition)}, which is a single unit")
        resolve(state, read_name(path))  # so that an error names the path as it was given
        inode = resolve(state, read_name(path) + b"/.")
        if not inode.is_directory:
            raise NamespaceRefusal(errno.ENOTDIR, f"{path} is not a directory")
        return inode

    def _shown(self, record: PartitionRecord) -> str:
        return shown_name(self._paths.of(record))

    def _names(self, nodes: Sequence[NodeId]) -> tuple[str, ...]:
        names = {node.id: node.name for node in self._survey.nodes()}
        return tuple(names.get(node, f"node {node}") for node in nodes)

    def _node(self, text: str) -> NodeId:
        nodes, text = self._survey.nodes(), text.strip()
        found = [node for node in nodes if node.name == text] or [node for node in nodes if str(node.id) == text]
        if not found:
            raise Refusal(f"no node that can run groups is named {text!r}; see `dwd node ls`")
        return found[0].id

    def _live(self) -> list[PartitionRecord]:
        return [partition for partition in self._metadata.state.partitions.by_id.values() if not partition.removed]

    async def show(self, request: commands.PartitionListRequest) -> commands.PartitionsReport:
        """List the groups and partitions."""
        await self._mounts.flush()
        await self._paths.refresh()
        await self._survey.poll()
        return self._listing(sorted(self._live(), key=self._paths.of)[request.offset : request.offset + _LISTED_MAX])

    def busiest(self) -> commands.PartitionsReport:
        """List the groups and the busiest partitions as of the latest poll."""
        rates = self._survey.rates
        return self._listing(
            nsmallest(_BUSIEST_MAX, self._live(), lambda partition: (-sum(rates.get(partition.id, ())), partition.name))
        )

    def _listing(self, listed: Sequence[PartitionRecord]) -> commands.PartitionsReport:
        records, rates = self._live(), self._survey.rates
        counts, load = Counter(record.group for record in records), {ROOT_GROUP: sum(rates.get(0, ()))}
        for record in records:
            load[record.group] = load.get(record.group, 0.0) + sum(rates.get(record.id, ()))
        rows = (
            commands.PartitionRow(
                path=self._shown(partition),
                id=partition.id,
                group=partition.group,
                reads_per_s=round(rates.get(partition.id, (0.0, 0.0))[0], 1),
                writes_per_s=round(rates.get(partition.id, (0.0, 0.0))[1], 1),
                moving_to=partition.target or None,
            )
            for partition in listed
        )
        return commands.PartitionsReport(
            directories=tuple(sorted(map(shown_name, self._paths.directories.values()))),
            groups=tuple(
                self._group_row(report, counts[report], load.get(report, 0.0)) for report in self._survey.reports
            ),
            partitions=tuple(rows),
            partitions_total=len(records),
        )

    def _group_row(self, group: int, partitions: int, load: float) -> commands.GroupRow:
        report, placement = self._survey.leader_report(group), self._groups.placements().get(group)
        state, problem = group_state(self._survey, group, placement)
        return commands.GroupRow(
            id=group,
            state=state,
            leader="" if report is None else self._names([report.node])[0],
            replicas=self._names(
                [node.id for node in self._survey.nodes()] if placement is None else placement.replicas
            ),
            partitions=partitions,
            inodes=0 if report is None else report.inodes,
            used_bytes=0 if report is None else report.used_bytes,
            requests_per_s=round(load, 1),
            problem=problem or self._controller.problems.get(group, ""),
        )

    async def _partitions_at(self, path: str, *, may_halve: bool) -> list[PartitionRecord]:
        await self._mounts.flush()
        await self._paths.refresh()
        state, directory = self._metadata.state, self._directory(path)
        cluster_version.require(state.version, cluster_version.SPANNING_FEATURES, "splits and moves")
        if (record := state.partitions.rooted_at(directory.number)) is not None:
            return [record]
        if (record := state.partitions.by_id.get(partition_of(directory.number))) is not None:
            raise Refusal(f"{path} is inside the partition {self._shown(record)}, which is a single unit")
        if directory.number not in state.partitions.directories:
            raise Refusal(
                f"{path} is not a partition: only directories that are created in a directory after `dwd partition "
                "enable` are; for an existing one, see `dwfs import`"
            )
        if not may_halve:
            raise Refusal(f"{path} is a partitioned directory; name one of its partitions")
        children = [partition for partition in self._live() if state.inode(partition.root).parent == directory.number]
        if not children:
            raise Refusal(f"{path} has no partitions yet; create a directory in it")
        fullest = Counter(partition.group for partition in children).most_common(1)[0][0]
        by_load = sorted(children, key=lambda partition: (-sum(self._survey.rates.get(partition.id, ())), partition.id))
        return [partition for partition in by_load if partition.group == fullest][::2]

    async def _check_movable(self, records: Sequence[PartitionRecord]) -> None:
        for record in records:
            node = await self._groups.pick(record.group)
            found = await self._groups.request(record.group, node, FindPartition(record.id), PartitionFound)
            if found.obstacle or record.target:
                reason = found.obstacle or f"it is being moved to group {record.target}"
                raise Refusal(f"{self._shown(record)} cannot change groups: {reason}")

    def _report(
        self, records: Sequence[PartitionRecord], group: int, replicas: Sequence[NodeId], progress: MoveProgress | None
    ) -> commands.PartitionMoveReport:
        """Describe a result, or with no `progress` a plan, in which the first replica is the leader."""
        report = None if progress is None else self._survey.leader_report(group)
        return commands.PartitionMoveReport(
            paths=tuple(map(self._shown, records)),
            group=group,
            replicas=self._names(replicas),
            leader=self._names([replicas[0] if report is None else report.node])[0],
            rows=0 if progress is None else progress.rows,
            pause_s=0.0 if progress is None else round(progress.pause_s, 3),
            dry_run=progress is None,
        )

    async def split(
        self, request: commands.PartitionSplitRequest, progress: MoveProgress
    ) -> commands.PartitionMoveReport:
        """Move partitions to a new group."""
        records = await self._partitions_at(request.path, may_halve=True)
        source = records[0].group
        if source != ROOT_GROUP and sum(partition.group == source for partition in self._live()) == 1:
            raise Refusal(f"{self._shown(records[0])} is the only partition of group {source} already")
        wanted = list(dict.fromkeys(map(self._node, request.nodes.replace(",", " ").split())))
        if len(wanted) > REPLICAS:
            raise Refusal(f"a group has at most {REPLICAS} replicas, but {len(wanted)} nodes were given")
        await self._check_movable(records)
        if request.dry_run:
            return self._report(records, *self._controller.plan_group(wanted), None)
        group = await self._controller.split([record.id for record in records], wanted, progress)
        return self._report(records, group, self._groups.placements()[group].replicas, progress)

    async def move(
        self, request: commands.PartitionMoveRequest, progress: MoveProgress
    ) -> commands.PartitionMoveReport:
        """Move a partition to another group, or its group to another node."""
        if (request.group is None) == (not request.to) or (request.replace and not request.to):
            raise Refusal("specify either --to NODE, optionally with --replace NODE, or --group GROUP")
        (record,) = await self._partitions_at(request.path, may_halve=False)
        if request.group is None:
            return await self._move_group(record, request, progress)
        if request.group != ROOT_GROUP and request.group not in self._groups.running():
            raise Refusal(f"there is no group {request.group}; see `dwd partition ls`")
        if request.group <= record.group:
            raise Refusal(
                f"{request.path} is in group {record.group}, and can move only to a group with a higher id; "
                "`dwd partition split` creates one"
            )
        await self._check_movable([record])
        if not request.dry_run:
            await self._controller.move_to_group([record.id], request.group, progress)
        replicas = self._groups.placements()[request.group].replicas
        return self._report([record], request.group, replicas, None if request.dry_run else progress)

    async def _move_group(
        self, record: PartitionRecord, request: commands.PartitionMoveRequest, progress: MoveProgress
    ) -> commands.PartitionMoveReport:
        group, target = record.group, self._node(request.to)
        if group == ROOT_GROUP:
            raise Refusal(
                f"{request.path} is in the root group, which every node has; give it a group of its own with "
                f"`dwd partition split --nodes {request.to}`"
            )
        if not next(node.is_available for node in self._survey.nodes() if node.id == target):
            raise Refusal(f"node {request.to} is drained or unreachable; see `dwd node ls`")
        replicas, leader = self._groups.placements()[group].replicas, await self._groups.pick(group)
        source = self._node(request.replace) if request.replace else None if target in replicas else leader
        if source is not None and (source not in replicas or target in replicas):
            raise Refusal(
                f"group {group} is on {', '.join(self._names(replicas))}; replace one of them with another node"
            )
        after = [node for node in (*replicas, target) if node != source]
        leader = leader if request.replace and leader != source else target
        if request.dry_run:
            return self._report([], group, list(dict.fromkeys((leader, *after))), None)
        if source is not None:
            progress.stage = "copying the group's state"
            await self._controller.move_replica(group, source, target)
        if not request.replace:
            progress.stage = "transferring leadership"
            await self._controller.move_leader(group, target)
        return self._report([], group, self._groups.placements()[group].replicas, progress)

    async def weigh(self, request: commands.PartitionWeighRequest) -> commands.NodeWeightReport:
        """Set a node's weight. It affects later placements and the balancer."""
        node = self._node(request.node)
        await self._survey.weights.update(
            str(node), lambda _: None if request.weight == 1 else NodeWeight(request.weight)
        )
        return commands.NodeWeightReport(node=self._names([node])[0], weight=request.weight)
