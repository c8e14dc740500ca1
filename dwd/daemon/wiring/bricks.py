"""The admin commands for bricks, protection, scrubbing and healing."""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TypeAlias

import msgspec

from dwd.codec.budget import Budget
from dwd.daemon.feature import Feature
from dwd.model.buckets import is_bucket, is_url
from dwd.model.errors import BadConfig, NotFound, Refusal
from dwd.model.escaping import read_name
from dwd.model.ids import BrickId, NodeId
from dwd.model.validation import excerpt
from dwd.monitoring.status import shown_scrub
from dwd.servers.admin.server import ShowProgress, bind
from dwd.servers.admin.services import AdminServices
from dwd.storage.maintenance.brick_operations import BrickOperations
from dwd.storage.maintenance.brick_replacement import BrickReplacer
from dwd.storage.maintenance.protection import ProtectionOperations
from dwd.storage.maintenance.scrub import Scrubber
from dwd.wire.admin import bricks as commands_bricks
from dwd.wire.admin import protection
from dwd.wire.admin.bricks import BrickReport
from dwd.wire.admin.protection import (
    DrainRow,
    HealReport,
    ProtectReport,
    ScrubReport,
)
from dwd.wire.admin.protocol import decode_report

_CallNode: TypeAlias = Callable[[NodeId, str, bytes], Awaitable[bytes]]


def connect(services: AdminServices, call_node: _CallNode) -> Feature:
    """Return the feature of the root group, which alone changes the set of bricks."""
    bricks, replacer = services.bricks, services.brick_replacer
    return connect_group(services).with_commands(
        bind(commands_bricks.BRICK_ADD, partial(_add_brick, bricks)),
        bind(commands_bricks.BRICK_DRAIN, partial(_drain, bricks)),
        bind(commands_bricks.BRICK_WEIGH, partial(_weigh, bricks)),
        bind(commands_bricks.BRICK_REPLACE, partial(_replace_on_node, replacer, call_node)),
        bind(
            commands_bricks.BRICK_REMOVE,
            lambda request, _: replacer.remove(BrickId(request.id), force=request.force, dry_run=request.dry_run),
        ),
    )


def connect_group(services: AdminServices) -> Feature:
    """Return the commands that every group serves for its own data."""
    bricks, placement, scrubber = services.bricks, services.placement_reports, services.scrubber
    return Feature(
        commands=(
            bind(commands_bricks.BRICK_LS, lambda _, __: bricks.list()),
            bind(
                commands_bricks.BRICK_BALANCE, lambda request, show: bricks.balance(dry_run=request.dry_run, show=show)
            ),
            bind(protection.PROTECT, partial(_protect, services.protection_operations)),
            bind(protection.WHERE, lambda request, show: placement.where(request.path, request.limit, show)),
            bind(protection.WHAT_IF_LOSE, lambda request, show: placement.what_if(request.lost, request.limit, show)),
            bind(protection.SCRUB_START, partial(_start_scrub, scrubber)),
            bind(protection.SCRUB_STATUS, lambda _, __: shown_scrub(scrubber.status())),
            bind(protection.HEAL_STATUS, lambda _, __: heal_report(services)),
            bind(protection.HEAL_SET, partial(_set_budget, services)),
        ),
        peer_commands=(bind(commands_bricks.BRICK_REPLACE, partial(_replace_for_peer, services)),),
    )


async def _add_brick(bricks: BrickOperations, request: commands_bricks.BrickAddRequest, _: ShowProgress) -> BrickReport:
    if is_url(request.folder):
        url = os.fsdecode(read_name(request.folder))
        return await bricks.add_bucket(url, request.weight, request.domain, dry_run=request.dry_run)
    if request.dry_run:
        return await bricks.would_add(_directory(request.folder), request.weight, request.domain)
    return await bricks.add(_directory(request.folder), request.weight, request.domain)


async def _drain(
    bricks: BrickOperations, request: commands_bricks.BrickDrainRequest, show: ShowProgress
) -> BrickReport:
    number = BrickId(request.id)
    if request.cancel:
        return await bricks.take_back(number, dry_run=request.dry_run)
    report = await bricks.drain(number, force=request.force, dry_run=request.dry_run)
    will_finish = is_bucket(number) or not report.warning  # a disk with a warning would never become empty
    if request.wait and not request.dry_run and will_finish:
        await bricks.wait_empty(number, show)
    return report


async def _weigh(bricks: BrickOperations, request: commands_bricks.BrickWeighRequest, _: ShowProgress) -> BrickReport:
    if request.dry_run:
        return await bricks.would_weigh(BrickId(request.id), request.weight)
    return await bricks.weigh(BrickId(request.id), request.weight)


async def _replace_on_node(
    replacer: BrickReplacer, call_node: _CallNode, request: commands_bricks.BrickReplaceRequest, show: ShowProgress
) -> BrickReport:
    """Replace a brick on the node that the request names."""
    register, command = replacer.register, commands_bricks.BRICK_REPLACE
    if not request.node:
        return await _replace(replacer, request, show)
    owner = register.metadata.state.find_node(register.record(BrickId(request.id)).node)
    if owner is None or owner.name != request.node:
        raise NotFound(f"brick {request.id} is not on node {excerpt(request.node)}; `dwd brick ls` shows its node")
    if owner.id == register.places.identity.node:
        return await _replace(replacer, request, show)
    if request.wait:
        raise BadConfig(f"--wait works only on node {owner.name}; omit it, and follow `dwd heal status`")
    reply = await call_node(owner.id, command.name, msgspec.msgpack.encode(request))
    return decode_report(command, msgspec.Raw(reply))


async def _replace_for_peer(
    services: AdminServices, request: commands_bricks.BrickReplaceRequest, show: ShowProgress
) -> BrickReport:
    await services.wake()  # the safety checks need the true state of the other nodes' bricks
    return await _replace(services.brick_replacer, request, show)


async def _replace(
    replacer: BrickReplacer, request: commands_bricks.BrickReplaceRequest, show: ShowProgress
) -> BrickReport:
    number = BrickId(request.id)
    if is_url(request.folder):
        raise BadConfig("a brick can be replaced only by a directory; to move to a bucket, use `dwd brick add`")
    directory = _directory(request.folder)
    report = await replacer.replace(number, directory, force=request.force, dry_run=request.dry_run)
    if request.wait and not request.dry_run:
        await replacer.wait_rebuilt(number, show)
    return report


async def _start_scrub(scrubber: Scrubber, request: protection.ScrubStartRequest, show: ShowProgress) -> ScrubReport:
    scrubber.start()
    if request.wait:
        await scrubber.wait(show)
    return shown_scrub(scrubber.status())


async def _set_budget(services: AdminServices, request: protection.HealSetRequest, _: ShowProgress) -> HealReport:
    await services.budget_setting.change(lambda current: _budget(current, request))
    services.healer.wake()
    return heal_report(services)


def _directory(shown: str) -> Path:
    return Path(os.fsdecode(read_name(shown)))


async def _protect(
    protection_operations: ProtectionOperations, request: protection.ProtectRequest, show: ShowProgress
) -> ProtectReport:
    """Perform the single action that the request selects."""
    actions = [name for name in ("status", "pause", "resume", "revert") if getattr(request, name)]
    if request.mode:
        actions.append("mode")
    if len(actions) > 1 or (request.dry_run and actions != ["mode"]):
        raise Refusal(
            "specify either a MODE (optionally with --dry-run) or one of --status, --pause, --resume, --revert"
        )
    if request.if_inode is not None and (request.dry_run or not request.mode):
        raise Refusal("--if-inode needs a MODE, and cannot be combined with --dry-run")
    if request.dry_run:
        return await protection_operations.estimate(request.path, request.mode, show)
    if request.mode:
        return await protection_operations.set(request.path, request.mode, request.if_inode)
    changes = {
        "pause": protection_operations.pause,
        "resume": protection_operations.resume,
        "revert": protection_operations.revert,
    }
    return await changes.get("".join(actions), protection_operations.show)(request.path)


def _budget(current: Budget, request: protection.HealSetRequest) -> Budget:
    """Return the updated budget. An omitted value is unchanged, and 0 removes a limit."""
    return Budget(
        bytes_per_s=current.bytes_per_s if request.rate is None else request.rate or None,
        operations_per_s=current.operations_per_s if request.operations is None else request.operations or None,
        deadline_s=current.deadline_s if request.deadline is None else request.deadline or None,
    )


def heal_report(services: AdminServices) -> HealReport:
    """Return the state of this group's healing, draining and rebalancing."""
    healing, rebalancing, throttle = services.healer.status(), services.rebalancer.status(), services.throttle.status()
    return HealReport(
        healing=services.status_service.healing(),
        by_margin={str(margin): count for margin, count in healing.by_margin.items()},
        away=healing.offline,
        leaving=max(0, healing.waiting_segments - sum(healing.by_margin.values())),
        rebuilt_shards=healing.shards_rebuilt,
        rebuilt_bytes=healing.bytes_rebuilt,
        resynced=healing.resynced,
        upgraded=healing.upgraded,
        mended=healing.repairing.repaired,
        mending=healing.repairing.waiting,
        unreadable=tuple(f"{number:016x}" for number in healing.unreadable),
        draining=tuple(DrainRow(brick=brick, bytes_left=left) for brick, left in sorted(rebalancing.draining.items())),
        balancing=rebalancing.balance_left,
        moved=rebalancing.bytes_moved,
        rate=None if throttle.bytes_per_s is None else round(throttle.bytes_per_s),
        rate_most=services.throttle.budget.bytes_per_s,
        operations_most=services.throttle.budget.operations_per_s,
        deadline=services.throttle.budget.deadline_s,
        deadline_in_effect=services.throttle.deadline_s,
        foreground=round(throttle.foreground_bytes_per_s),
        problem="; ".join(filter(None, (healing.problem, rebalancing.problem))),
    )
