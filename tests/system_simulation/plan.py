"""What a seed chooses: a deployment with its features, a workload, and a schedule of faults and admin commands."""

import random
from dataclasses import dataclass, replace

MIB = 1 << 20
TOPOLOGIES = ("single", "three", "five", "regions")

# Each kind has its weight, and its shortest and longest duration in seconds.
_FAULTS = {
    "kill": (5, 0.1, 40),
    "stop": (2, 0.1, 20),
    "pause": (5, 0.5, 70),
    "crash host": (3, 2, 70),
    "reset connections": (1, 0, 0),
    "isolate": (3, 1, 70),
    "asymmetric partition": (3, 1, 50),
    "partition": (2, 1, 50),
    "slow network": (1, 5, 40),
    "slow disk": (2, 5, 40),
    "hung disk": (2, 2, 90),
    "failing disk": (2, 2, 60),
    "unplugged disk": (2, 2, 60),
    "flapping disk": (2, 100, 150),
    "full disks": (2, 5, 40),
    "full metadata disk": (1, 5, 40),
    "lost disk": (3, 1, 20),
    "damaged shards": (3, 5, 25),
    "lost node": (1, 1, 20),
    "clock jump": (2, 5, 60),
    "old copy": (2, 3, 30),
    "long outage": (1, 100, 300),
    "kill mount": (2, 0.1, 30),
    "pause mount": (2, 0.5, 40),
    "remount": (1, 0, 0),
    "pause group": (5, 20, 60),
    "kill group": (2, 0, 0),
    "isolate region": (8, 2, 70),
    "kill region": (3, 2, 70),
}
_COMMANDS = {
    "reports": 3,
    "snapshot": 4,
    "transfer": 3,
    "scrub": 2,
    "fsck": 1,
    "protect": 2,
    "drain": 2,
    "drain node": 1,
    "weigh": 1,
    "add brick": 1,
    "add node": 3,
    "rotate CA": 1,
    "split": 6,
    "move": 4,
    "pause region": 2,
    "sync region": 2,
    "promote": 3,
}
_ADDED_NODES_MAX = 2
KINDS = (*_FAULTS, *_COMMANDS)
_OF_CLUSTERS = {"isolate", "asymmetric partition", "partition", "lost node", "transfer", "add node", "drain node"}
_OF_GROUPS = {"pause group", "kill group", "split", "move"}
_OF_REGIONS = {"isolate region", "kill region", "pause region", "sync region", "promote"}
DESTRUCTIVE = {"lost disk", "damaged shards", "lost node", "old copy"}
_BRIEF_S = 5  # a storm leaves out the faults that always take longer


@dataclass(frozen=True)
class Step:
    """A fault or a command. Its own seed chooses its target, so that leaving out one step changes no other."""

    number: int
    kind: str
    at: float
    seconds: float
    seed: int

    def __str__(self) -> str:
        return f"{self.number}: {self.kind} at {self.at:.1f} s" + (f" for {self.seconds:.1f} s" if self.seconds else "")


@dataclass(frozen=True)
class Plan:
    seed: int
    topology: str
    region_sizes: tuple[int, ...]  # the witness is last
    disk_sizes: tuple[int, ...]  # to choose from
    protection: str
    is_encrypted: bool
    compresses: bool
    has_groups: bool
    has_trash: bool
    has_active_active: bool  # a realm in which both regions write
    allows_degraded_writes: bool
    has_short_timers: bool
    counts_as_large: bool  # bricks are sampled instead of listed, as above 8,192 segments
    snapshot_entries: int  # of the Raft log
    mounts: tuple[tuple[str, ...], ...]  # the options of each, among them "client-only"
    operations_per_s: float  # of all programs together
    sync_s: float
    latency_s: float
    stall_s: float
    network_bytes_per_s: float
    buffer_bytes: int
    is_serial: bool  # one fault at a time, which most calls must survive
    seconds: float
    steps: tuple[Step, ...]
    has_users: bool  # ordinary ones, and mounts of a subdirectory
    has_scopes: bool  # a quota, and with users, scoped tokens

    def only(self, numbers: list[int]) -> "Plan":
        return replace(self, steps=tuple(step for step in self.steps if step.number in numbers))

    def __str__(self) -> str:
        settings = ", ".join(f"{name}={value}" for name, value in vars(self).items() if name != "steps")
        return "\n".join((settings, *map(str, self.steps)))


def choose(seed: int) -> Plan:
    draw = random.Random(f"plan {seed}")
    topology = draw.choices(TOPOLOGIES, (3, 6, 1, 4))[0]
    sizes = {"single": (1,), "three": (3,), "five": (5,)}.get(topology) or (
        *draw.choices(((1, 1), (3, 1), (3, 3)), (4, 3, 1))[0],
        1,
    )
    has_groups = topology != "regions" and draw.random() < 0.4
    is_serial = draw.random() < 0.6
    has_short_timers = draw.random() < 0.97
    seconds = draw.choice((15, 30, 45))
    modes = ("4+2", "4+2", "Replica3") if sizes[0] == 1 else ("4+2", "4+2", "2+1", "Replica2", "Replica3")
    plan = Plan(
        seed=seed,
        topology=topology,
        region_sizes=sizes,
        disk_sizes=draw.choice(((1024 * MIB,), (1024 * MIB,), (512 * MIB, 1024 * MIB, 4096 * MIB))),
        protection=draw.choice(modes if 1 not in sizes[:2] or len(sizes) == 1 else modes[:2]),
        is_encrypted=draw.random() < 0.25,
        compresses=draw.random() < 0.25,
        has_groups=has_groups,
        has_trash=topology != "regions" and draw.random() < 0.2,
        has_active_active=topology == "regions" and seed % 3 == 2,
        allows_degraded_writes=draw.random() < 0.5,
        has_short_timers=has_short_timers,
        counts_as_large=random.Random(f"size {seed}").random() < 0.4,
        snapshot_entries=draw.choice((100, 1000, 100_000)),
        mounts=tuple(_mount_options(draw) for _ in range(draw.choice((1, 2, 2, 3, 4)) + (topology == "regions"))),
        operations_per_s=draw.choice((1.0, 2.0, 2.0, 4.0)),
        sync_s=draw.choice((0.0002, 0.002, 0.01)),
        latency_s=draw.choice((50e-6, 200e-6, 1e-3)),
        stall_s=draw.choice((0.0, 0.02, 0.1)),
        network_bytes_per_s=draw.choice((1e7, 1e8, 1e9)),
        buffer_bytes=draw.choice((MIB // 16, MIB, 4 * MIB)),
        is_serial=is_serial,
        seconds=seconds,
        steps=_steps(
            draw, sizes, seconds, has_groups=has_groups, is_serial=is_serial, has_short_timers=has_short_timers
        ),
        has_users=draw.random() < 0.6,
        has_scopes=draw.random() < 0.5,
    )
    return replace(plan, is_serial=False, steps=_storm(draw, plan)) if draw.random() < 0.4 else plan


def _mount_options(draw: random.Random) -> tuple[str, ...]:
    chances = {"client-only": 0.35, "hard": 0.15, "flush_on_close": 0.1, "cache_memory=16M": 0.3}
    return tuple(option for option, chance in chances.items() if draw.random() < chance)


def _steps(
    draw: random.Random,
    sizes: tuple[int, ...],
    seconds: float,
    *,
    has_groups: bool,
    is_serial: bool,
    has_short_timers: bool,
) -> tuple[Step, ...]:
    """Each seed uses only some kinds, because a fault that needs repeating is rare among many others."""
    excluded, schedule = _excluded(sizes, has_groups=has_groups), []
    for weights, count in (
        (
            {kind: weight for kind, (weight, *_) in _FAULTS.items()},
            draw.randint(1, 3) if is_serial else draw.randint(2, 8),
        ),
        (_COMMANDS, draw.randint(0, 6)),
    ):
        kinds = [kind for kind in weights if kind not in excluded]
        chosen = draw.choices(kinds, [weights[kind] for kind in kinds], k=draw.randint(2, 6))
        for kind in draw.choices(chosen, k=count):
            if kind == "add node" and [other for _, other, _ in schedule].count(kind) >= _ADDED_NODES_MAX:
                continue
            _, shortest, longest = _FAULTS.get(kind, (0, 0, 0))
            duration = draw.uniform(shortest, longest if draw.random() < 0.6 else min(longest, shortest + 5))
            duration *= 1 if has_short_timers or kind != "long outage" else 4  # longer than a brick's grace period
            schedule.append((draw.uniform(2, seconds), kind, duration))
    return _numbered(draw, schedule)


def _storm(draw: random.Random, plan: Plan) -> tuple[Step, ...]:
    """Return a command every few seconds, and brief faults that interrupt it or the recovery from the last one."""
    excluded = _excluded(plan.region_sizes, has_groups=plan.has_groups) | DESTRUCTIVE
    weights = {kind: weight for kind, (weight, shortest, _) in _FAULTS.items() if shortest <= _BRIEF_S}
    faults, commands = (
        draw.choices(list(kinds), [weight * (kind not in excluded) for kind, weight in kinds.items()], k=4)
        for kinds in (weights, _COMMANDS)
    )
    schedule, at = [], 2.0
    while (at := at + draw.uniform(1, 6)) < plan.seconds:
        command = draw.choice(commands)
        if command != "add node" or [kind for _, kind, _ in schedule].count(command) < _ADDED_NODES_MAX:
            schedule.append((at, command, 0.0))
        for kind in draw.choices(faults, k=draw.randint(1, 2)):
            duration = min(draw.uniform(0.1, draw.choice((1, 4, 15))), _FAULTS[kind][2])
            schedule.append((at + draw.uniform(0, draw.choice((0.02, 0.3, 3))), kind, duration))
    return _numbered(draw, schedule)


def _excluded(sizes: tuple[int, ...], *, has_groups: bool) -> set[str]:
    excluded = (set() if max(sizes) > 1 else _OF_CLUSTERS) | (set() if has_groups else _OF_GROUPS)
    return excluded | (set() if len(sizes) > 1 else _OF_REGIONS)


def _numbered(draw: random.Random, schedule: list[tuple[float, str, float]]) -> tuple[Step, ...]:
    return tuple(
        Step(number, kind, at, duration, draw.getrandbits(32))
        for number, (at, kind, duration) in enumerate(sorted(schedule))
    )
