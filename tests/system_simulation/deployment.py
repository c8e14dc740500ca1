"""The regions and mounts of one run, and their setup."""

import importlib
import random
from collections.abc import Sequence
from contextlib import suppress

from dwd.model.region import NO_REGION
from dwd.model.units import GIB
from dwd.statemachine.schema import region_rows
from dwd.storage.maintenance import healing, indexing, rebalance
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import SCHEDULER, Host
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import CommandFailed, Node, Region, wait_until
from tests.system_simulation.plan import Plan

WORK = "/work"
DIRECTORIES = (f"{WORK}/a", f"{WORK}/b", f"{WORK}/c")  # with groups, each is a partition
SHARED = "/shared"  # the active-active realm

# Only timers that decide when background work starts, never a lease or timeout on which correctness depends
_SHORT_TIMERS = {
    "dwd.storage.maintenance.unreferenced_shards.GRACE_S": 6.0,
    "dwd.storage.maintenance.sweep._PERIOD_S": 120.0,
    "dwd.storage.maintenance.conversion._RETRY_S_MAX": 100.0,
    "dwd.storage.maintenance.healing._PERIOD_S": 100.0,
    "dwd.storage.maintenance.rebalance._PERIOD_S": 100.0,
    "dwd.storage.maintenance.healing.GRACE_S": 60.0,
    "dwd.storage.maintenance.rebalance._RETRY_S": 10.0,
}


def shorten_timers() -> None:
    for name, seconds in _SHORT_TIMERS.items():
        module, _, constant = name.rpartition(".")
        assert hasattr(importlib.import_module(module), constant), name
        setattr(importlib.import_module(module), constant, seconds)
    for task in (healing.Healer, rebalance.Rebalancer):
        task.__init__.__kwdefaults__["grace_s"] = healing.GRACE_S


def start_region(
    region: Region, size: int, *options: object, disk_sizes: Sequence[int] = (GIB,), sync_s: float = 0.002
) -> Region:
    """Start a cluster whose nodes all vote, or a standalone node. Each node has two bricks, or six if it is alone."""
    draw = random.Random(region.name)

    def new_node() -> Node:
        count = 3 if region.is_witness else 6 if size == 1 else 2
        return region.new_node([draw.choice(disk_sizes) for _ in range(count)], sync_s)

    if size == 1:
        region.serve_alone(new_node(), *options)
    else:
        region.found(new_node(), *options)
    region.nodes[0].wait_until_serving()
    for _ in range(size - 1):
        region.join(new_node())
    if size > 1:
        wait_until(lambda: region.voters() == size, f"all nodes of {region} vote")
    return region


def link_regions(first: Region, *others: Region) -> None:
    for region in others:
        token = first.dwd("region token create", *first.listen_options)["token"]
        region.dwd("region add", "--token", token, *region.listen_options, *(["--witness"] * region.is_witness))
    regions = (first, *others)
    wait_until(lambda: all(region.is_replicating(len(regions)) for region in regions), "the regions are linked")


def client_only_mount(name: str, region: Region, *options: str, user: Sequence[object] = ("--uid", 0)) -> Mount:
    if len(region.nodes) == 1:
        region.dwd("token create", *region.listen_options)
    token = region.dwd("user add", name, *user, "--role", "mount")["token"]
    return Mount(name, region, None, *options, token=token)


class Deployment:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.regions: list[Region] = []
        self.mounts: list[Mount] = []
        self.has_failed_over = False

    @property
    def data_regions(self) -> list[Region]:
        return [region for region in self.regions if not region.is_witness]

    @property
    def nodes(self) -> list[Node]:
        return [node for region in self.regions for node in region.nodes]

    @property
    def hosts(self) -> list[Host]:
        return list(NETWORK.hosts.values())

    def start(self) -> None:
        plan = self.plan
        SCHEDULER.latency_s, SCHEDULER.stall_s = plan.latency_s, plan.stall_s
        NETWORK.bytes_per_s, NETWORK.buffer_bytes = plan.network_bytes_per_s, plan.buffer_bytes
        if plan.has_short_timers:
            shorten_timers()
        if plan.counts_as_large:
            indexing.SMALL_SEGMENTS = 0
        for name, size in zip(("east", "west", "witness"), plan.region_sizes, strict=False):
            region = Region(name, is_encrypted=plan.is_encrypted, settings={"snapshot_entries": plan.snapshot_entries})
            region.is_witness = name == "witness"
            options = ("--compression", "zstd") if plan.compresses else ()
            options += ("--protection", "Replica3") if region.is_witness else ()
            self.regions.append(start_region(region, size, *options, disk_sizes=plan.disk_sizes, sync_s=plan.sync_s))
            if not region.is_witness and plan.protection != "4+2":
                wait_until(lambda region=region: region.dwd("protect", "/", plan.protection), "the mode is set")
        if len(self.regions) > 1:
            self._configure_regions()
        draw = random.Random(f"mounts {plan.seed}")
        self._add_mount(draw)
        self._make_directories()
        for _ in plan.mounts[1:]:
            self._add_mount(draw)

    def may_lag(self, region: Region) -> bool:
        """Return whether a region may have lacked an acknowledged change, because it was not always the primary."""
        return self.has_failed_over or region is not self.regions[0]

    def _configure_regions(self) -> None:
        def put_realm(state, record, put=region_rows.put_realm) -> None:
            self.has_failed_over |= record.former not in {NO_REGION, record.primary}
            put(state, record)

        region_rows.put_realm = put_realm
        link_regions(*self.regions)
        primary, degraded = self.regions[0], "allow" if self.plan.allows_degraded_writes else "refuse"
        primary.dwd("geo level", "/", "quorum")
        primary.dwd("geo writes", "/", "forward")
        primary.dwd("geo failover", "/", "on", "--degraded-writes", degraded)

    def _add_mount(self, draw: random.Random) -> None:
        """The first mount of each region shows the whole volume, for the final checks."""
        plan, index, regions = self.plan, len(self.mounts), self.data_regions
        name, region, uid = f"mount{index + 1}", regions[index % len(regions)], (1000 + index % 2) * plan.has_users
        root = WORK if plan.has_users and index >= len(regions) else ""
        options = [option for option in plan.mounts[index] if option != "client-only"]
        subdirectory = [f"subdir={root}"] if root else []
        if "client-only" not in plan.mounts[index]:
            mount = Mount(name, region, draw.choice(region.nodes), *options, *subdirectory)
        elif root and plan.has_scopes and len(regions) == 1:  # a resync suspends scopes
            mount = client_only_mount(name, region, *options, user=("--uid", uid, "--path", root, "--squash"))
        else:
            mount = client_only_mount(name, region, *options, *subdirectory)
        mount.root, mount.uid = root, uid
        self.mounts.append(mount.mount())

    def _make_directories(self) -> None:
        region, mount = self.regions[0], self.mounts[0]
        mount.mkdir(WORK)
        if self.plan.has_scopes:
            region.dwd("quota set", WORK, "--bytes", "100G")
        if self.plan.has_groups:
            region.dwd("partition enable", WORK)
        for directory in DIRECTORIES:
            mount.mkdir(directory)
            mount.sync_directory(directory)
        mount.sync_directory(WORK)
        if self.plan.has_groups:
            region.dwd("partition split", DIRECTORIES[0])
        if self.plan.has_active_active:
            mount.mkdir(SHARED)
            region.dwd("geo mode", SHARED, "active-active")
        if self.plan.has_trash:
            region.dwd("trash set", "--days", 7)

    def primary(self) -> Region:
        """Return the region that a running region names as the primary."""
        for region in self.regions if len(self.regions) > 1 else ():
            with suppress(CommandFailed):
                primary = region.dwd("geo ls")["realms"][0]["home"]
                return next(region for region in self.regions if primary in {region.name, region.name_in_group})
        return self.regions[0]
