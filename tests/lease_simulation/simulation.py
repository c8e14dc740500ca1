"""One history: mounts, nodes, programs and faults, all drawn from one seed; then calm, a last look, and the verdict."""

import logging
import random
import stat
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.ids import ROOT, InodeNumber, NodeId
from dwd.statemachine.namespace.leases import FENCED, table
from dwd.statemachine.schema.commands import MakeNode, RevokeLeases
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwfs.cache.leases import WRITE_IDLE_S
from dwfs.config import MountOptions
from tests.lease_simulation.daemons import Daemon, Disk, Log
from tests.lease_simulation.history import Forbidden, History
from tests.lease_simulation.judging import Judge
from tests.lease_simulation.mounts import NAMES, Mount
from tests.lease_simulation.processes import Clock, End, connected, simulated
from tests.lease_simulation.programs import Program

_SHORT_S: Final = 4.0  # the bound of some mounts' calls: so that they are given up
_S_MAX: Final = 600.0  # of simulated time: then something hangs
_FAULTS_S: Final = (0.05, 0.5, 2.2, 3.0, 11.0, 12.0, 13.0)
_DELAYS_S: Final = ((0.0,), (0.0, 0.0, 0.0, 0.001), (0.0, 0.0, 0.001, 0.005, 0.02), (0.0,) * 12 + (0.002, 0.05, 0.2))


@attrs.frozen
class _Length:
    """Of a history."""

    steps: int  # of all programs together
    faults_max: int
    mounts: tuple[int, ...]  # one of these is drawn


_LONG: Final = _Length(70, 4, (2, 2, 3, 4))
_BRIEF: Final = _Length(16, 1, (2,))  # a third of the time; in the same time it catches fewer bugs


def live(seed: int, history: History, *, is_brief: bool = False) -> None:
    """Live through a seed, and write it down. Raises Forbidden, and whatever a bug raises."""
    simulation, clock = Simulation(seed, history, _BRIEF if is_brief else _LONG), Clock()
    logging.disable()
    try:
        with simulated(seed, clock, simulation.log.clock.now_ns):
            trio.run(simulation.run, clock=clock)
    finally:
        logging.disable(logging.NOTSET)
    Judge(history).judge()


class Simulation:
    """The world of one seed."""

    def __init__(self, seed: int, history: History, length: _Length) -> None:
        self._draw = draw = random.Random(seed)
        self._history = history
        self._nodes = [NodeId(node + 1) for node in range(draw.choice((1, 1, 2, 3)))]
        self._is_calm = draw.random() < 0.15
        self._delay_s = partial(draw.choice, draw.choice(_DELAYS_S))
        self.log = Log(history, draw, self._delay_s, 0.0 if self._is_calm else draw.choice((0.0, 0.03, 0.1)))
        self._mounts: dict[Mount, NodeId] = {}  # that live
        self._mounted = 0
        self._homes: list[InodeNumber] = []  # directories that are never removed
        self._length = length
        self._steps = length.steps
        self._takes_turns = draw.random() < 0.5  # in the same directories; else each mount has its own
        self._turn: Mount | None = None  # who writes while the others rest; None: all read
        self._restlessness = draw.choice((0.0, 0.03, 0.15))
        self._faults = 0 if self._is_calm else length.faults_max
        self._busy = 0  # programs and faults
        self._rested = trio.Event()

    async def run(self) -> None:
        """Until the last look."""
        async with trio.open_nursery() as self._nursery:
            for node in self._nodes:
                self._start_daemon(node, Disk())
            with trio.move_on_after(_S_MAX) as bound:
                await self._begin()
                await self._rested.wait()
                await self._look_last()
            if bound.cancelled_caught:
                raise Forbidden("it hangs")
            first = self.log.daemons[self._nodes[0]]
            first.apply_up_to(len(self.log.entries))
            for process in (*self.log.daemons.values(), *self._mounts):
                process.kill()

    async def _begin(self) -> None:
        mounts = [await self._mount() for _ in range(self._draw.choice(self._length.mounts))]
        for home in range(self._draw.randint(1, 2) if self._takes_turns else len(mounts) + self._draw.randint(0, 2)):
            node = MakeNode(ROOT, b"home %d" % home, InodeNumber(0), stat.S_IFDIR | 0o755, 0, 0)
            await mounts[0].change(node, ROOT)
        self._homes = mounts[0].directories[1:]
        for at, mount in enumerate(mounts):
            self._start_programs(mount, self._homes if self._takes_turns else self._homes[at :: len(mounts)])

    def _start_daemon(self, node: NodeId, disk: Disk) -> None:
        daemon = Daemon(self.log, node, disk, alone=len(self._nodes) == 1)
        self._nursery.start_soon(daemon.run, daemon.main)

    async def _mount(self) -> Mount:
        self._mounted += 1
        node, pace = self._draw.choice(self._nodes), self._draw.choice((0.9, 1.0, 1.1))
        options = MountOptions() if self._is_calm or self._draw.random() < 0.7 else MountOptions(timeout=_SHORT_S)
        mount = Mount(self._history, f"mount {self._mounted}", options, pace, partial(self._connect, node))
        self._nursery.start_soon(mount.run, mount.main)
        await mount.is_up.wait()
        self._mounts[mount] = node
        return mount

    def _connect(self, node: NodeId) -> End | None:
        daemon = self.log.daemons[node]
        if daemon.is_dead:
            return None
        ours, theirs = connected(self._delay_s)
        daemon.accept(theirs)
        return ours

    def _start_programs(self, mount: Mount, homes: Sequence[InodeNumber]) -> None:
        mount.directories = [ROOT, *self._homes]
        for count in range(self._draw.choice((1, 1, 2, 3))):
            program = Program(mount, self._draw, homes, self._restlessness)
            self._start(mount.nursery, partial(self._run_program, mount, program, is_first=not count))

    def _start(self, nursery: trio.Nursery, work: Callable[[], Awaitable[object]]) -> None:
        async def counted() -> None:
            try:
                await work()
            finally:
                self._busy -= 1
                if not self._busy:
                    self._rested.set()

        self._busy += 1
        nursery.start_soon(counted)

    async def _run_program(self, mount: Mount, program: Program, *, is_first: bool) -> None:
        if is_first and (not self._takes_turns or mount is next(iter(self._mounts))):
            await program.settle()
        while self._steps > 0:
            if self._turn not in (None, mount) and self._draw.random() < 0.95:
                await trio.sleep(0.15)
                continue
            self._steps -= 1
            if self._takes_turns and self._draw.random() < (0.1 if self._turn else 0.07):
                self._turn = None if self._turn and self._draw.random() < 0.6 else self._draw.choice([*self._mounts])
            await program.step(only_reads=self._takes_turns and self._turn is not mount)
            has_unsent = len(mount.engine.namespace._ahead) > 0 or mount.holds_back
            if self._faults and self._draw.random() < (
                0.25 if has_unsent else 0.04 if mount.engine.coherence.leases else 0.01
            ):
                self._faults -= 1
                self._start(self._nursery, partial(self._fault, mount))
                self._send_visitor(mount, program.directory)

    def _send_visitor(self, host: Mount, directory: InodeNumber) -> None:
        """A fault matters if somebody else wants what the mount has, and the mount is used meanwhile."""
        others = [mount for mount in self._mounts if mount is not host and directory in mount.directories]
        if others:
            guest = self._draw.choice(others)
            self._start(guest.nursery, partial(self._visit, guest, host, directory))

    async def _visit(self, guest: Mount, host: Mount, directory: InodeNumber) -> None:
        held_back = [deed for deed in self._history.deeds if deed.session == host.session and deed.is_held_back]
        await trio.sleep(self._draw.choice((0.0, 0.01, 0.3)))
        await Program(guest, self._draw, (directory,), 0.0).visit(held_back[-2:])
        looks = (partial(host.stat, directory), *(partial(host.lookup, directory, name) for name in NAMES))
        for look in () if host.is_dead else looks:  # each by itself: one that waits for the daemon holds up no other
            self._start(host.nursery, look)

    # Faults

    async def _fault(self, mount: Mount) -> None:
        """One that hits this mount, or its node. None while a mount has the volume alone: that is no lease (ADR 18)."""
        if mount.is_dead or self._is_one_exclusive():
            return
        draw, daemon = self._draw, self.log.daemons[self._mounts[mount]]
        is_for_fence = mount.holds_back and draw.random() < 0.5  # long enough, and it spares who wants those files
        seconds = (13.0 if is_for_fence else draw.choice(_FAULTS_S)) * draw.uniform(0.95, 1.2)
        faults: dict[str, Callable[[], Awaitable[None]]] = {
            "mounts that stood still": partial(mount.stand_still, seconds),
            "nodes that stood still": partial(self._stop_daemon, daemon, seconds),
            "connections that stood still": partial(self._hold_up, mount.ends[-1], seconds),
            "connections lost": partial(self._cut, mount),
            "daemons restarted": partial(self._restart, daemon, min(seconds, 3.0)),
            "kills": partial(self._kill, mount),
        }
        (name,) = draw.choices(list(faults), (1, 0, 1, 0, 0, 0) if is_for_fence else (3, 2, 5, 2, 1, 1))
        self._history.reached[name] += 1
        await faults[name]()

    def _is_one_exclusive(self) -> bool:
        """Or may become so, for it comes back first."""
        first = self.log.daemons[self._nodes[0]]
        living = (one for one in first.mounts.all() if one.session not in self._history.killed)
        are_shared = all(one.peer is not None and not one.exclusive for one in living)
        return first.alone and (first.is_dead or not are_shared or len(self._mounts) < 2)

    async def _stop_daemon(self, daemon: Daemon, seconds: float) -> None:
        self._start(self._nursery, partial(self._replace_leader, daemon))
        await daemon.stand_still(seconds)

    async def _replace_leader(self, daemon: Daemon) -> None:
        await trio.sleep(self._draw.uniform(0.0, 0.5))
        if self.log.leader == daemon.node_id and not daemon.alone:
            self._history.reached["elections"] += 1
            self.log.elect(self._draw.choice([node for node in self._nodes if node != daemon.node_id]))

    async def _hold_up(self, end: End, seconds: float) -> None:
        for one in self._draw.choice(((end,), (end.other,), (end, end.other))):
            one.deaf_until = trio.current_time() + seconds
        await trio.sleep(seconds)
        if self._draw.random() < 0.3 and not self._is_one_exclusive():
            end.cut()

    async def _cut(self, mount: Mount) -> None:
        mount.ends[-1].cut()
        await trio.lowlevel.checkpoint()

    async def _restart(self, daemon: Daemon, seconds: float) -> None:
        if daemon.is_dead:
            return
        daemon.kill()
        await self._replace_leader(daemon)
        await trio.sleep(seconds)
        self._start_daemon(daemon.node_id, daemon.disk)
        if self.log.leader == daemon.node_id and not daemon.alone:
            self.log.elect(daemon.node_id)

    async def _kill(self, mount: Mount) -> None:
        self._history.killed[mount.session] = self._history.moment()
        del self._mounts[mount]
        mount.kill()
        self._turn = None
        self._start_programs(await self._mount(), (self._draw.choice(self._homes),))

    # The end

    async def _look_last(self) -> None:
        """Each mount is given the chance to tell of its losses; then all must show what the state has."""
        self.log.mishaps = 0.0
        has_revoked = any(isinstance(entry.command.operation, RevokeLeases) for entry in self.log.entries)
        if self._is_calm and (self._history.reached["calls given up"] or has_revoked):
            raise Forbidden("without any fault a call was given up, or a lease revoked")
        for mount in self._mounts:
            await mount.sync(ROOT, is_directory=True)
            await mount.engine.flusher.drain()
            if any(entry.outcome == FENCED and entry.command.session == mount.session for entry in self.log.entries):
                await self._ask_for_losses(mount)
        for mount in self._mounts:
            mount.files.clear()
            for number in mount.directories:
                await mount.listing(number)
            for number in list(mount.files):
                await mount.read(number)
        if self._fences():
            await trio.sleep(2 * WRITE_IDLE_S)
            if fences := self._fences():
                raise Forbidden(f"a mount that lives stays fenced: {fences}")

    def _fences(self) -> list[LeaseRecord]:
        daemon = self.log.daemons[self._nodes[0]]
        revoked = (one for one in table(daemon.state).by_id.values() if one.standing is InodeLeaseState.REVOKED)
        return [one for one in revoked if one.session not in self._history.killed]

    async def _ask_for_losses(self, mount: Mount) -> None:
        deeds = (deed for deed in self._history.deeds if deed.session == mount.session)
        numbers = {number for deed in deeds if deed.is_foreseen or deed.slot is not None for number in deed.numbers}
        for number in map(InodeNumber, sorted(numbers)):
            await mount.sync(number, is_directory=False)
            await mount.sync(number, is_directory=True)
