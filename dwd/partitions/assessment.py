"""The assessment of a brick or node operation in every group: the root group's requests and a group's replies."""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal, TypeVar

import attrs
import trio

from dwd.cluster.node_operations import NodeOperations
from dwd.model.errors import DwError, NotSafe, Overloaded, Unreachable
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.partitions.core import merging
from dwd.partitions.fan_out import Answers, FanOut
from dwd.placement.balance import Shortfall
from dwd.placement.rendezvous import Candidate
from dwd.statemachine.schema.partition_table import Residency
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.reprobe import confirm
from dwd.storage.maintenance.brick_checks import DrainCost, LossCost
from dwd.storage.maintenance.brick_operations import BrickOperations
from dwd.storage.maintenance.brick_replacement import BrickReplacer
from dwd.storage.maintenance.bucket_operations import bytes_by_mode
from dwd.storage.maintenance.loss_impact import EXAMPLES, ImpactSummary, ShardUsage, held_on
from dwd.storage.maintenance.other_groups import Holdings, OtherGroups, Own
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.reports import Report

_SYNC_S_MAX: Final = 10.0
_WRITES_S_MAX: Final = 30.0
_POLL_S: Final = 0.05
_NO_IMPACT: Final = ImpactSummary((), 0, 0, 0, 0, 0)

_T = TypeVar("_T")
_Topic = Literal["settle", "held", "drain", "loss", "node loss", "shortfall", "rebalance", "quorum", "bucket", "disks"]


class Question(Request, frozen=True, kw_only=True):
    """A call of a method of `OtherGroups`."""

    topic: _Topic
    bricks_as_of: int = 0  # the index in the root group's log of a brick record that the group must have first
    bricks: tuple[BrickId, ...] = ()
    nodes: tuple[NodeId, ...] = ()
    weights: tuple[float, ...] = ()  # of `bricks`
    domains: tuple[str, ...] = ()


class Assessment(Report, frozen=True, kw_only=True):
    """A group's reply. Only the field for the topic is set."""

    held: dict[BrickId, ShardUsage] | None = None
    drain: DrainCost | None = None
    loss: LossCost | None = None
    shortfall: Shortfall | None = None
    to_rebalance: int = 0
    by_mode: tuple[tuple[Protection, int], ...] = ()
    quorum_problems: tuple[str, ...] = ()


ASSESS: Final = AdminCommand(
    "partition assess", "", Question, Assessment, Permission.OWN, AuditClass.NONE, streams=True
)


def _bricks_as_of(state: State) -> int:
    return max((brick.changed for brick in state.bricks()), default=0)


@attrs.frozen
class Assessor:
    """The side of a group other than the root group."""

    _bricks: BrickOperations
    _replacer: BrickReplacer
    _nodes: NodeOperations

    async def assess(self, question: Question, show: ShowProgress) -> Assessment:
        """Assess this group's segments and voters. Raises DwError."""
        await self._catch_up(question.bricks_as_of)
        table = self._bricks.register.metadata.state.partitions
        if any(table.by_id[partition].residency is Residency.FROZEN for partition in table.hidden):
            raise Unreachable("one of its partitions is frozen for a move")
        if question.topic in {"drain", "shortfall"}:
            await self._open_bricks()
        return await self._assess_topic(question, show)

    async def _assess_topic(self, question: Question, show: ShowProgress) -> Assessment:  # noqa: C901, PLR0911 - one case per topic
        match question.topic:
            case "settle":
                if not await self._bricks.register.writes_ended(_WRITES_S_MAX):
                    raise Overloaded(f"its writes did not finish within {_WRITES_S_MAX:.0f} s")
                return Assessment()
            case "held":
                return Assessment(held=await self._bricks.snapshots.request(held_on, show))
            case "drain":
                return Assessment(drain=await self._bricks.drain_cost(question.bricks[0]))
            case "loss":
                return Assessment(loss=await self._replacer.loss_cost(question.bricks[0]))
            case "node loss":
                return Assessment(loss=await self._nodes.loss(question.bricks))
            case "shortfall":
                return Assessment(shortfall=await self._nodes.shortfall(question.bricks))
            case "rebalance":
                known = list(map(Candidate, question.bricks, question.weights, question.domains))
                return Assessment(to_rebalance=await self._bricks.to_rebalance(known))
            case "bucket" | "disks":
                count = partial(bytes_by_mode, in_bucket=question.topic == "bucket")
                return Assessment(by_mode=tuple((await self._bricks.snapshots.request(count, show)).items()))
            case "quorum":
                return Assessment(quorum_problems=tuple(await self._nodes.quorum_problems(question.nodes)))

    async def _open_bricks(self) -> None:
        """Make sure that a brick which has just been added counts as a target."""
        register = self._bricks.register
        if any(brick.id not in register.bricks.records() for brick in register.present()):
            raise Unreachable("its process is about to restart with a new brick")
        await confirm(register.bricks)

    async def _catch_up(self, bricks_as_of: int) -> None:
        metadata = self._bricks.register.metadata
        with trio.move_on_after(_SYNC_S_MAX):
            await metadata.refresh()
            while _bricks_as_of(metadata.state) < bricks_as_of:  # noqa: ASYNC110 - the wait is short and rare
                await trio.sleep(_POLL_S)
            return
        raise Unreachable("it has no quorum, or has not received the current brick records")


class AllOtherGroups(OtherGroups):
    """The side of the root group."""

    def __init__(self, fan_out: FanOut, is_connected: Callable[[NodeId], bool]) -> None:
        self._fan_out = fan_out
        self._is_connected = is_connected

    @property
    def exist(self) -> bool:
        """Whether the volume has other groups."""
        return self._fan_out.exist

    def _question(self, topic: _Topic, bricks: Collection[BrickId] = (), nodes: Collection[NodeId] = ()) -> Question:
        as_of = _bricks_as_of(self._fan_out.metadata.state)
        return Question(topic=topic, bricks_as_of=as_of, bricks=tuple(bricks), nodes=tuple(nodes))

    async def _assess_all(
        self, topic: _Topic, bricks: Collection[BrickId], own: Own[_T]
    ) -> tuple[_T, list[Assessment]]:
        if not self._fan_out.table.in_use:
            return await own(), []
        async with self._fan_out.steady():
            replies = await self._fan_out.each(ASSESS, self._question(topic, bricks))
            return await own(), list(_required(replies).values())

    async def wait_for_writes(self) -> None:
        """Wait for the writes of every replica, because each one stores the data of its own mounts."""
        groups, question = self._fan_out.groups, self._question("settle")

        async def settle_group(group: int) -> None:
            leader = await groups.pick(group)
            await groups.run_command(group, ASSESS, question, node=leader)
            for node in groups.placements()[group].running:
                if node != leader and self._is_connected(node):
                    with suppress(Unreachable):  # a replica that is stopped or cut off commits no write
                        await groups.run_command(group, ASSESS, question, node=node)

        if self.exist:
            _required(await self._fan_out.gather(settle_group))

    async def held(self, own: Own[Holdings]) -> tuple[Holdings, str]:
        """Return what each brick holds, and why that is incomplete, if it is."""
        if not self.exist:
            return await own(), ""
        fan_out, before = self._fan_out, self._fan_out.layout()
        replies = await fan_out.each(ASSESS, Question(topic="held"))
        parts = [await own(), *(assessment.held or {} for assessment in replies.results.values())]
        bricks = {brick for part in parts for brick in part}
        total = {brick: _usage([part[brick] for part in parts if brick in part]) for brick in bricks}
        causes = [replies.missing, "a partition is changing groups" if fan_out.moved_since(before) else ""]
        cause = "; ".join(filter(None, causes))
        return total, cause and f"the shard counts may be incomplete: {cause}"

    async def drain_cost(self, brick: BrickId, own: Own[DrainCost], /) -> DrainCost:
        """Return the cost of draining a brick."""
        first, replies = await self._assess_all("drain", [brick], own)
        others = [assessment.drain for assessment in replies if assessment.drain is not None]
        if not others:
            return first
        held = _usage([cost.held for cost in (first, *others)])
        exposed = [cost.exposed for cost in others if cost.exposed is not None]
        # each group assumed that it had all the free space
        excess = 0 if first.room is None else held.bytes - first.room
        return attrs.evolve(
            first,
            held=held,
            shortfall=next((cost.shortfall for cost in (first, *others) if cost.shortfall is not None), None),
            exposed=self._impact(first.exposed or _NO_IMPACT, exposed) if exposed else first.exposed,
            without_room=max(excess, sum(cost.without_room for cost in (first, *others))),
        )

    async def loss_cost(self, brick: BrickId, own: Own[LossCost], /) -> LossCost:
        """Return the impact of losing a brick."""
        return self._loss(*await self._assess_all("loss", [brick], own))

    async def node_loss(self, bricks: Collection[BrickId], own: Own[LossCost], /) -> LossCost:
        """Return the impact of losing the bricks of some nodes."""
        return self._loss(*await self._assess_all("node loss", bricks, own))

    async def shortfall(self, bricks: Collection[BrickId], own: Own[Shortfall | None], /) -> Shortfall | None:
        """Return why a node's bricks cannot be drained, or None if they can."""
        first, replies = await self._assess_all("shortfall", bricks, own)
        return first or next((assessment.shortfall for assessment in replies if assessment.shortfall is not None), None)

    async def to_rebalance(self, known: Collection[Candidate], own: Own[int], /) -> int:
        """Return the bytes that must move to match these weights."""
        if not self.exist:
            return await own()
        question = Question(
            topic="rebalance",
            bricks=tuple(candidate.brick for candidate in known),
            weights=tuple(candidate.weight for candidate in known),
            domains=tuple(candidate.domain for candidate in known),
        )
        replies = _required(await self._fan_out.each(ASSESS, question))
        return await own() + sum(assessment.to_rebalance for assessment in replies.values())

    async def bytes_by_mode(self, *, in_bucket: bool) -> Counter[Protection]:
        """Return the size of their data in the bucket or on the disks, by its intended protection."""
        if not self.exist:
            return Counter()
        replies = _required(await self._fan_out.each(ASSESS, Question(topic="bucket" if in_bucket else "disks")))
        return sum((Counter(dict(assessment.by_mode)) for assessment in replies.values()), Counter())

    async def quorum_problems(self, nodes: Collection[NodeId], /) -> list[str]:
        """Return a reason for each other group that would have no quorum without these nodes."""
        if not self.exist:
            return []
        replies = _required(await self._fan_out.each(ASSESS, self._question("quorum", nodes=nodes)))
        return [
            f"group {group}: {text}" for group, assessment in replies.items() for text in assessment.quorum_problems
        ]

    def _loss(self, own: LossCost, replies: Sequence[Assessment]) -> LossCost:
        others = [assessment.loss for assessment in replies if assessment.loss is not None]
        if not others:
            return own
        exposed = self._impact(own.exposed, [cost.exposed for cost in others])
        return attrs.evolve(own, held=_usage([cost.held for cost in (own, *others)]), exposed=exposed)

    def _impact(self, own: ImpactSummary, others: Sequence[ImpactSummary]) -> ImpactSummary:
        rows = merging.exposure(own.rows, [summary.rows for summary in others], self._fan_out.in_volume, EXAMPLES)
        counts = zip(*(attrs.astuple(summary, recurse=False)[1:-1] for summary in (own, *others)), strict=True)
        return ImpactSummary(rows, *map(sum, counts), totals_estimated=any(s.totals_estimated for s in (own, *others)))


def _usage(parts: Sequence[ShardUsage]) -> ShardUsage:
    return ShardUsage(sum(usage.shards for usage in parts), sum(usage.bytes for usage in parts))


def _required(replies: Answers[_T]) -> dict[int, _T]:
    if replies.failures:
        first: DwError = next(iter(replies.failures.values()))
        raise NotSafe(f"the data of every group must be checked, but {replies.missing}; start its nodes") from first
    return replies.results
