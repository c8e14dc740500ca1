"""Admin operations on bricks: list, add, drain, undrain, reweight and rebalance.

All checks run before anything changes, and repeating a command completes it after a crash. The data itself is moved by
`Rebalancer` and `Healer`, which follow the brick records.
"""

import math
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.buckets import is_bucket
from dwd.model.errors import BadConfig, NothingToDo, NotSafe, Stalled
from dwd.model.escaping import shown_name
from dwd.model.ids import BrickId, LogIndex, NodeId
from dwd.model.topology import BrickAdminState, Domain, default_domain, parse_domain
from dwd.model.units import NS_PER_S
from dwd.placement.balance import MovePlan, plan_balance
from dwd.placement.rendezvous import Candidate
from dwd.placement.usage import BrickUsage
from dwd.ports import BrickSpace
from dwd.statemachine.cluster.holdings import holdings_of
from dwd.statemachine.schema.records import BrickRecord
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.weights import default_weights
from dwd.storage.maintenance.brick_checks import DrainCost, check_drain, drain_cost, with_awaited
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.bucket_operations import add_bucket, bucket_drain_obstacle
from dwd.storage.maintenance.eta import Rate
from dwd.storage.maintenance.loss_impact import ShardUsage, disk_usage, held_on
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews, ShowProgress
from dwd.storage.segments.diagnosis import candidates
from dwd.wire.admin.bricks import BalanceReport, BrickListReport, BrickReport, BrickRow
from dwd.wire.admin.protocol import Progress

_WEIGHT_MAX: Final = 1e9  # the minimum is its reciprocal, because placement divides weights by each other
_POLL_S: Final = 0.5
_STALLED_S: Final = 150.0  # long enough for two rebalancer retries
_POLL_SHARE: Final = 10  # the poll interval is at least this multiple of the time a count takes


@attrs.define(eq=False)
class BrickOperations:
    """The brick operations that keep all data readable."""

    register: BrickRegistry
    rebalancer: Rebalancer
    snapshots: ReadViews
    rate: Callable[[], Rate]
    mirrored_on: Callable[[], Collection[BrickId]]  # bricks that mirror the log and the state store
    measure_space: Callable[[Path], BrickSpace]  # the directory need not exist; blocks

    async def list(self) -> BrickListReport:
        """List every brick that has not been removed."""
        held, gap = await self.register.others.held(lambda: self.snapshots.request(held_on))
        await self.register.bricks.measure()
        spaces = self.register.bricks.spaces()
        mirrors = self.mirrored_on()
        rows = []
        for record in self.register.present():
            space, holding = spaces.get(record.id), held.get(record.id, ShardUsage())
            rows.append(
                BrickRow(
                    id=record.id,
                    path=self.register.shown_path(record.id),
                    state=self.register.state(record.id),
                    standing=self.register.admin_state(record.id),
                    weight=record.weight,
                    domain=record.domain,
                    total=0 if space is None else space.total,
                    free=0 if space is None else space.free,
                    shards=holding.shards,
                    held=holding.bytes,
                    metadata=record.id in mirrors,
                    since=record.since // NS_PER_S,
                    evidence=self.register.evidence(record.id),
                )
            )
        return BrickListReport(bricks=tuple(rows), warning=gap)

    # ---- add ----

    async def add(self, directory: Path, weight: float | None, domain: str) -> BrickReport:
        """Add an empty or nonexistent directory as a brick, and start rebalancing.

        Raises:
            BadConfig, VolumeMismatch, BrickFault, NoSpace: the directory cannot become a brick.
        """
        weight, failure_domain = await self._check_new(directory, weight, domain)
        node = self.register.places.identity.node
        async with self.register.changing():
            brick_id = await self._unregistered(directory)
            if brick_id is None:
                brick_id = self.register.next_id()
                await trio.to_thread.run_sync(self.register.places.add_place, directory, brick_id)
            record = BrickRecord(
                LogIndex(0), brick_id, b"", node, weight, BrickAdminState.ACTIVE, failure_domain.text, "", 0
            )
            await self.register.take_in(record)
        self.rebalancer.balance()
        return self._report(brick_id, ShardUsage(), dry_run=False)

    async def would_add(self, directory: Path, weight: float | None, domain: str) -> BrickReport:
        """Estimate what the rebalance after `add` would move. Raises the same errors as `add`."""
        weight, failure_domain = await self._check_new(directory, weight, domain)
        register = self.register
        brick_id = await self._unregistered(directory)
        if brick_id is None:
            brick_id = register.next_id()
            await trio.to_thread.run_sync(register.places.check_addition, directory, abandon_on_cancel=True)
        new = Candidate(brick_id, weight, failure_domain.at(register.bricks.level, brick_id))
        known = [*candidates(register.bricks, within_reserve=False), new]
        least = await register.others.to_rebalance(known, lambda: self.to_rebalance(known))
        report = self._report(brick_id, ShardUsage(0, least), dry_run=True)
        return replace(report, path=shown_name(os.fsencode(directory)), standing="active", weight=weight)

    async def add_bucket(self, url: str, weight: float | None, domain: str, *, dry_run: bool) -> BrickReport:
        """Add a bucket brick, to which all data then moves. See `bucket_operations.add_bucket`."""
        if weight not in {None, 1} or domain:
            raise BadConfig("a bucket takes all data and has no weight or failure domain; omit --weight and --domain")
        added = await add_bucket(self.register, self.snapshots, url, dry_run=dry_run)
        return BrickReport(
            id=added.id,
            path=added.url,
            standing="active",
            weight=1.0,
            dry_run=dry_run,
            shards=0,
            bytes_to_move=added.bytes,
            seconds=self.rate().seconds(2 * added.bytes),
            warning=added.warning,
            exposed=(),
        )

    async def _check_new(self, directory: Path, weight: float | None, domain: str) -> tuple[float, Domain]:
        """Validate a new brick and return its weight, by default from its capacity, and its failure domain."""
        node = self.register.places.identity.node
        await check_directory(directory)
        if weight is None:
            space = await trio.to_thread.run_sync(self.measure_space, directory, abandon_on_cancel=True)
            (weight,) = await default_weights(self.register.bricks, node, [space])
        _check_weight(weight)
        return weight, parse_domain(domain) if domain else self._own_domain(node)

    def _own_domain(self, node: NodeId) -> Domain:
        """Return this node's failure domain, from its record if it has one."""
        known = self.register.metadata.state.find_node(node)
        return default_domain(node) if known is None else known.domain

    async def _unregistered(self, directory: Path) -> BrickId | None:
        """Return the id assigned by an `add` that was interrupted before it wrote the record, if any."""
        register = self.register
        for location in register.places.identity.bricks:
            known = register.metadata.state.find_brick(location.id)
            if known is None and await register.is_at(location.id, directory):
                return location.id
        return None

    # ---- drain ----

    async def drain(self, brick_id: BrickId, *, force: bool, dry_run: bool) -> BrickReport:
        """Start moving all shards off a brick.

        Raises:
            UnknownBrick: there is no such brick.
            NotSafe: it is the last writable brick, or its shards cannot be placed elsewhere.
        """
        self.register.record(brick_id)
        if is_bucket(brick_id) or self.register.bricks.in_service.bucket is not None:
            return await self._drain_by_migration(brick_id, force=force, dry_run=dry_run)
        cost = await self.register.others.drain_cost(brick_id, lambda: self.drain_cost(brick_id))
        if not force:
            check_drain(brick_id, cost)
        if not dry_run:
            await self._set_admin_state(brick_id, BrickAdminState.DRAINING, "drained by an operator")
        report = self._report(brick_id, cost.held, dry_run=dry_run)
        exposed = () if cost.exposed is None else cost.exposed.rows
        return replace(report, exposed=exposed, warning=with_awaited(_drain_warning(cost), cost.awaited))

    async def drain_cost(self, brick_id: BrickId) -> DrainCost:
        """Return the cost of moving this group's shards off a brick."""
        await self.register.bricks.measure()
        known, spaces = candidates(self.register.bricks, within_reserve=True), self.register.bricks.spaces()
        return await self.snapshots.request(
            lambda state, progress: drain_cost(state, brick_id, known, spaces, progress)
        )

    async def _drain_by_migration(self, brick_id: BrickId, *, force: bool, dry_run: bool) -> BrickReport:
        """Drain the bucket, or a disk whose data is moving to the bucket anyway."""
        obstacle = await bucket_drain_obstacle(self.register, self.snapshots, brick_id) if is_bucket(brick_id) else ""
        if obstacle and not force:
            raise NotSafe(f"brick {brick_id} cannot be drained: {obstacle}")
        held, gap = await self.register.held_in_volume(brick_id)
        if not dry_run:
            await self._set_admin_state(brick_id, BrickAdminState.DRAINING, "drained by an operator")
        return replace(self._report(brick_id, held, dry_run=dry_run), warning=obstacle or gap)

    async def take_back(self, brick_id: BrickId, *, dry_run: bool) -> BrickReport:
        """Return a draining or ejected brick to service. Raises UnknownBrick, NothingToDo."""
        if self.register.record(brick_id).admin_state is BrickAdminState.ACTIVE:
            raise NothingToDo(f"brick {brick_id} is already in service")
        if not dry_run:
            await self._set_admin_state(brick_id, BrickAdminState.ACTIVE, "")
        return await self._report_shards(brick_id, dry_run=dry_run)

    async def _report_shards(self, brick_id: BrickId, *, dry_run: bool) -> BrickReport:
        held, gap = await self.register.held_in_volume(brick_id)
        return replace(self._report(brick_id, ShardUsage(held.shards), dry_run=dry_run), warning=gap)

    async def _set_admin_state(self, brick_id: BrickId, admin_state: BrickAdminState, note: str) -> None:
        async with self.register.changing():
            await self.register.put(replace(self.register.record(brick_id), admin_state=admin_state, note=note))
        self.rebalancer.wake()

    async def wait_empty(self, brick_id: BrickId, show: ShowProgress) -> None:
        """Wait until a brick is empty or no longer draining. Raises Stalled if there is no progress."""
        total, least, moved_at = 0, math.inf, trio.current_time()
        while self.register.admin_state(brick_id) == "draining":
            began = trio.current_time()
            held, gap = await self.register.held_in_volume(brick_id)
            total = max(total, held.bytes)
            show(Progress(total - held.bytes, total, "bytes", f"off brick {brick_id}"))
            if not held.shards and not gap:
                return
            if held.shards < least and not gap:
                least, moved_at = held.shards, began
            elif began - moved_at > _STALLED_S:
                reason = (
                    gap
                    or self.rebalancer.status().problem
                    or "no other brick accepts them, or the brick cannot be read"
                )
                raise Stalled(
                    f"the last {held.shards} shards on brick {brick_id} have not moved for {_STALLED_S:.0f} s: {reason}"
                )
            await trio.sleep(max(_POLL_S, _POLL_SHARE * (trio.current_time() - began)))

    # ---- weigh, balance ----

    async def weigh(self, brick_id: BrickId, weight: float) -> BrickReport:
        """Set a brick's weight and start rebalancing. Raises UnknownBrick, BadConfig."""
        self._check_weighing(brick_id, weight)
        async with self.register.changing():
            await self.register.put(replace(self.register.record(brick_id), weight=weight))
        self.rebalancer.balance()
        return await self._report_shards(brick_id, dry_run=False)

    async def would_weigh(self, brick_id: BrickId, weight: float) -> BrickReport:
        """Estimate what the rebalance after `weigh` would move. Raises the same errors as `weigh`."""
        self._check_weighing(brick_id, weight)
        known = [  # a brick that is not writable keeps weight 0
            attrs.evolve(candidate, weight=weight) if candidate.brick == brick_id and candidate.weight else candidate
            for candidate in candidates(self.register.bricks, within_reserve=False)
        ]
        least = await self.register.others.to_rebalance(known, lambda: self.to_rebalance(known))
        held, gap = await self.register.held_in_volume(brick_id)
        report = self._report(brick_id, ShardUsage(held.shards, least), dry_run=True)
        return replace(report, weight=weight, warning=gap)

    async def to_rebalance(self, known: Collection[Candidate]) -> int:
        """Return the bytes that this group must move to match these weights."""
        return (await self._plan_balance(known)).least

    def _check_weighing(self, brick_id: BrickId, weight: float) -> None:
        _check_weight(weight)
        self.register.record(brick_id)
        if is_bucket(brick_id):
            raise BadConfig(
                f"brick {brick_id} is a bucket, which has no weight: it takes all data while it is in service"
            )

    async def _plan_balance(self, known: Collection[Candidate], show: ShowProgress | None = None) -> MovePlan:
        is_migrating = self.register.bricks.in_service.bucket is not None

        def plan(state: State, progress: QueryProgressCallback) -> MovePlan:
            held = BrickUsage({}, 0) if is_migrating else disk_usage(holdings_of(state, progress))
            return plan_balance((), held, known, 0)

        return await self.snapshots.request(plan, show)

    async def balance(self, *, dry_run: bool, show: ShowProgress) -> BalanceReport:
        """Start rebalancing so that every brick holds its weighted share, and return an estimate."""
        planned = await self._plan_balance(candidates(self.register.bricks, within_reserve=False), show)
        if not dry_run:
            self.rebalancer.balance()
        to_move = planned.bytes + planned.left
        return BalanceReport(
            dry_run=dry_run, bytes_to_move=to_move, least=planned.least, seconds=self.rate().seconds(2 * to_move)
        )

    def _report(self, brick_id: BrickId, held: ShardUsage, *, dry_run: bool) -> BrickReport:
        return BrickReport(
            id=brick_id,
            path=self.register.shown_path(brick_id),
            standing=self.register.admin_state(brick_id),
            weight=self.register.weight(brick_id),
            dry_run=dry_run,
            shards=held.shards,
            bytes_to_move=held.bytes,
            seconds=self.rate().seconds(2 * held.bytes),
            warning="",
            exposed=(),
        )


async def check_directory(directory: Path) -> None:
    """Raise BadConfig if the path is invalid or relative; the daemon has its own working directory."""
    if not directory.is_absolute():
        raise BadConfig(f"directory {directory}: the path must be absolute, beginning with /")
    try:
        await trio.to_thread.run_sync(
            lambda: (directory.exists(), directory.resolve().exists()), abandon_on_cancel=True
        )
    except (OSError, ValueError, RuntimeError) as error:  # pathlib raises these for a NUL and for symlink loops
        reason = error.strerror if isinstance(error, OSError) else error
        raise BadConfig(f"directory {directory} cannot be accessed ({reason}): choose another") from error


def _check_weight(weight: float) -> None:
    if not 1 / _WEIGHT_MAX <= weight <= _WEIGHT_MAX:
        raise BadConfig(
            f"weight {weight:g}: must be between {1 / _WEIGHT_MAX:g} and {_WEIGHT_MAX:g}; to take a brick out of "
            "service, drain it"
        )


def _drain_warning(cost: DrainCost) -> str:
    if cost.is_last:
        return "it is the last writable brick: nothing can be written until another is added"
    return cost.obstacle
