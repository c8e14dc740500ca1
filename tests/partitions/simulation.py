"""A deterministic simulation of partition moves under load and faults.

The mover, the replica service, the purger and the state machine are the real ones. A group is one in-memory log, since
consensus has its own simulation. The same operations go to an unsplit reference volume, which every result must match.
"""

import copy
import errno
import stat
from collections import Counter
from contextlib import suppress
from random import Random
from unittest.mock import patch

import trio
from trio.testing import MockClock

from dwd.model.cluster import ReadLevel
from dwd.model.cluster_version import PARTITIONS
from dwd.model.errors import DwError, NamespaceRefusal, Unreachable
from dwd.model.file_lock import FileLock
from dwd.model.partition_ids import first_index, partition_of, segment_in
from dwd.model.segment import Segment
from dwd.partitions.mover import MoveProgress, Mover
from dwd.partitions.purge import Purger
from dwd.partitions.replica import ReplicaService
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.partition_commands import EnablePartitions, SyncGroup
from dwd.statemachine.schema.partition_table import Residency
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.statemachine.volume import DIRECTORY, FILE, NONE, STEP_NS, Volume

SESSION = b"simulated mount."
_NAMES = (b"a", b"b", b"c", b"d", b"e")
_GROUPS = 4
_RETRIED = {MOVED, errno.EWOULDBLOCK}
_REPEATED = {"ExportRows", "ExportChanges", "ImportRows"}


class Group(Volume):
    """One group, which is also its `GroupLog`."""

    def __init__(self, group=0, written=None, version=PARTITIONS):
        self.id, self.requests, self.tables = group, 0, []
        super().__init__()
        self.written = {} if written is None else written  # all groups share the bricks
        self.do(SyncGroup(group, 1, (1,), version, ReadLevel.STRONG, ()) if group else c.RaiseVersion(version))
        self.do(c.OpenSession(SESSION, "mount"))
        self.tables.clear()  # no replica serves before these commands

    def outcome(self, operation, session=b"", request=0, answered=0, stamp=0):
        self.log.append(c.Command(self.now + STEP_NS, operation, session, request, answered, stamp))
        outcome = apply(self.state, first_index(self.id) + len(self.log), self.log[-1])
        if not self.tables or self.tables[-1].by_id != self.state.partitions.by_id:
            self.tables.append(copy.deepcopy(self.state.partitions))  # what a lagging replica may still have
        return outcome

    def request(self, operation):
        """Apply a mount's operation."""
        self.requests += 1
        return self.outcome(operation, SESSION, self.requests, self.requests - 1)

    def restart(self):
        """Lose everything that is not stored."""
        self.state = State(self.store)

    def replayed(self):
        """Return the rows of a replica that has applied the log in one run."""
        state = State(store := MemoryStore())
        for index, command in enumerate(self.log, first_index(self.id) + 1):
            apply(state, index, c.decode_command(c.encode_command(command)))
        return dict(store.range(b"", b"\xff"))

    async def perform(self, operation):
        await trio.lowlevel.checkpoint()
        if isinstance(outcome := self.outcome(operation), Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    async def barrier(self):
        await trio.sleep(0.001)

    refresh = catch_up = barrier


def tree(volume, directory):
    """Return what an application can see below a directory."""
    state, found = volume.state, {}
    for key, raw in state.store.range(*keys.rows_of(b"D", directory)):
        inode = state.inode(records.ENTRY.decode(raw).number)
        xattrs = [
            (xattr_key[9:], records.XATTR.decode(raw).value)
            for xattr_key, raw in state.store.range(*keys.rows_of(b"X", inode.number))
        ]
        locks = [records.LOCK.decode(raw).held for _, raw in state.store.range(*keys.rows_of(b"f", inode.number))]
        content = tree(volume, inode.number) if inode.is_directory else volume.read(inode.number)
        found[keys.entry_name(key)] = (inode.mode, inode.links, inode.size, xattrs, locks, content)
    return found


class Simulation:
    """One run. It is also the `GroupCalls` of every coordinator."""

    version = PARTITIONS

    def __init__(self, seed, nursery):
        self.draw, self.nursery, self.counts = Random(seed), nursery, Counter()
        self.root, self.reference = Group(version=self.version), Group(version=self.version)
        self.groups = [self.root, *(Group(group_id, self.root.written, self.version) for group_id in range(1, _GROUPS))]
        self.fault_rate = self.draw.choice((0.0, 0.05, 0.1, 0.2))
        self.coordinator, self.has_ended = trio.CancelScope(), False
        self.roots, self.served = {}, {}  # by partition
        for volume in (self.root, self.reference):
            parent = volume.make(b"t", DIRECTORY).number
            volume.do(EnablePartitions(parent))
            for name in _NAMES[:3]:
                number = volume.make(name, DIRECTORY, parent).number
                self.roots[partition_of(number)] = number  # the same in both
        self.routes = dict.fromkeys(self.roots, 0)  # the mount's map, which is refreshed only after a refusal

    def start_features(self, nursery):
        """Start what else runs during the moves."""

    # The network

    async def pick(self, group):
        await trio.sleep(0.001)
        return 1

    async def request(self, group, node, request, reply):
        service = ReplicaService(self.groups[group], None, None, None, None, page_rows=24)
        await trio.sleep(self.draw.random() / 100)
        fault, step = "", type(getattr(request, "operation", request)).__name__
        if self.draw.random() < self.fault_rate / (10 if step in _REPEATED else 1):
            fault = self.draw.choice(("lost", "delayed", "unanswered", "restart", "kill before", "kill after", "usurp"))
            self.counts[fault] += 1
            self.counts[f"fault at {step}"] += 1
        if fault == "restart":
            self.groups[group].restart()
        elif fault == "delayed":
            self.nursery.start_soon(self._deliver_late, service, request)
        elif fault == "usurp":  # a new leader, while this coordinator carries on
            self.nursery.start_soon(self._try_to_settle)
        elif fault == "kill before":
            await self._kill()
        response = None if fault in {"lost", "delayed"} else await service.handle(request)
        self.check()
        if fault == "kill after":
            await self._kill()
        if response is None or fault == "unanswered":
            raise Unreachable(fault)
        assert isinstance(response, reply)
        return response

    async def _kill(self):
        self.coordinator.cancel()
        await trio.lowlevel.checkpoint()

    async def _deliver_late(self, service, request):
        await trio.sleep(self.draw.choice((0.02, 0.2, 2.0)) * self.draw.random())
        with suppress(DwError):
            await service.handle(request)
        self.check()

    # The root group's leader

    async def _try_to_settle(self):
        """Do what the controller does in each round, and return whether that succeeded."""
        mover, table = Mover(self.root, self, upload_checkpoint=proceed), self.root.state.partitions
        try:
            for record in [table.by_id[partition_id] for partition_id in sorted(table.moving)]:
                await mover.resolve(record)
            for group in self.groups[1:]:
                known = group.state.partitions.by_id.values()
                await mover.cancel_leftovers(
                    group.id, [partition for partition in known if partition.residency is Residency.IMPORTING]
                )
        except DwError:
            return False
        return True

    async def _purge(self):
        for group in self.groups:
            with trio.move_on_after(self.draw.choice((0.001, 0.03, 0.03))):
                await Purger(group).run()

    async def run_moves(self, moves):
        """Attempt moves, and settle each."""
        for _ in range(moves):
            partition = self.draw.choice(sorted(self.roots))
            if (target := self.root.state.partitions.by_id[partition].group + 1) < _GROUPS:
                with trio.CancelScope() as self.coordinator, suppress(DwError):
                    await Mover(self.root, self, upload_checkpoint=proceed).move(partition, target, MoveProgress())
                while not await self._try_to_settle():
                    pass
                self.counts["moved" if self.root.state.partitions.by_id[partition].group == target else "stayed"] += 1
                assert self.fault_rate or self.root.state.partitions.by_id[partition].group == target
                await self._purge()

    # The mount

    async def load(self):
        """Change the partitions until cancelled."""
        while True:
            await trio.sleep(self.draw.random() / 40)
            partition, seed = self.draw.choice(sorted(self.roots)), self.draw.random()
            for group in self.groups:  # garbage collection, which may have begun before a freeze
                if partition in group.state.exported:
                    group.do(c.ForgetSegments((segment_in(partition),)))
            while (outcome := self._change(self.groups[self.routes[partition]], partition, seed)) in _RETRIED:
                self.counts["redirected"] += 1
                await trio.sleep(0.01)
                self.routes[partition] = self.root.state.partitions.by_id[partition].group
            assert outcome == self._change(self.reference, partition, seed)
            self.counts["changes"] += not outcome

    def _change(self, volume, partition, seed):
        """Make the change that a seed stands for, and return its errno."""
        rng, directory = Random(seed), self.roots[partition]
        if not volume.state.partitions.serves(partition):
            return volume.request(c.MakeNode(directory, b"refused", volume.next_number, FILE, 0, 0, 0, b"")).number
        if (below := volume.find(rng.choice(_NAMES), directory)) is not None and below.is_directory:
            directory = below.number
        name, other, data = rng.choice(_NAMES), rng.choice(_NAMES), rng.randbytes(rng.randint(1, 40))
        found = volume.find(name, directory)
        if found is None:
            mode = rng.choice((FILE, FILE, DIRECTORY))
            operation = c.MakeNode(directory, name, volume.next_number, mode, 0, 0, 0, b"")
        elif stat.S_ISDIR(found.mode):
            operation = rng.choice((c.RemoveDirectory(directory, name), c.Rename(directory, name, directory, other)))
        elif rng.random() < 0.3:
            operation = self._store(volume, found, rng.randint(0, 60), data)
        else:
            lock = FileLock(7, False, True, 0, rng.randint(1, 9), 1)
            operation = rng.choice(
                (
                    c.StoreData(None, (c.FileData(found.number, (), ((rng.randint(0, 60), data),)),)),
                    c.AppendData(None, (c.FileData(found.number, (), ((0, data),)),)),
                    c.SetAttributes(found.number, size=rng.randint(0, 50)),
                    c.SetXattr(found.number, b"user." + other, data),
                    c.PutLocks(found.number, rng.choice(((lock,), ()))),
                    c.Link(found.number, self.roots[partition], other),
                    c.Rename(directory, name, self.roots[partition], other),
                    c.Unlink(directory, name),
                )
            )
        outcome = volume.request(operation)
        if isinstance(outcome, Done) and outcome.orphans and rng.random() < 0.5:  # the others stay open
            volume.do(c.Reap(outcome.orphans))
        return 0 if isinstance(outcome, Done) else outcome.number

    def _store(self, volume, inode, offset, data):
        partition = partition_of(inode.number)
        number = segment_in(partition, volume.state.partitions.generation(partition), 1, len(volume.written) + 1)
        volume.written[number] = data
        for group in self.groups if volume is not self.reference else ():
            is_collected = group is not volume and any(table.owns_segment(number) for table in group.tables)
            assert not is_collected, f"a replica of group {group.id} would collect a new segment of group {volume.id}"
        segment = Segment(0, number, NONE, len(data), 0, (1,), bytes(32), None)
        return c.StoreData(segment, (c.FileData(inode.number, ((offset, len(data), 0),)),))

    # Checks

    def check(self):
        """At most one group serves a partition, it has the right contents, and no other may collect its data."""
        for partition, directory in self.roots.items():
            serving = [group for group in self.groups if group.state.partitions.serves(partition)]
            assert len(serving) <= 1, f"groups {[group.id for group in serving]} serve partition {partition}"
            if serving and (serving != self.served.get(partition) or self.has_ended):
                assert tree(serving[0], directory) == tree(self.reference, directory)
            self.served[partition] = serving
            for group in self.groups:
                assert group in serving or not group.state.partitions.owns_segment(segment_in(partition))

    async def finish(self):
        """End the faults, and check that nothing is left over, lost or counted twice."""
        self.fault_rate, self.has_ended = 0.0, True
        await trio.sleep(5)
        assert await self._try_to_settle()
        for group in self.groups:
            with trio.move_on_after(60):
                await Purger(group).run()
        self.check()
        table = self.root.state.partitions
        for partition in self.roots:
            assert self.groups[table.by_id[partition].group].state.partitions.serves(partition)
        for group in self.groups:
            assert not group.state.partitions.hidden
            group.check()
            assert group.replayed() == group.rows()
        for count in (
            lambda state: state.volume.stored_bytes,
            lambda state: state.volume.inline_bytes,
            lambda state: len(list(state.orphans())),
            lambda state: len(list(state.all_rows.range(*keys.table(b"S")))),
        ):
            assert sum(count(group.state) for group in self.groups) == count(self.reference.state)
        extra = len(table.elsewhere) + _GROUPS - 1  # stubs and the groups' own root directories
        assert sum(group.state.volume.inodes for group in self.groups) == self.reference.state.volume.inodes + extra


async def simulate(seed, moves=8, kind=Simulation):
    """Run one seed, and return how often each event occurred."""
    async with trio.open_nursery() as faults:
        simulation = kind(seed, faults)
        async with trio.open_nursery() as load:
            for _ in range(2):
                load.start_soon(simulation.load)
            simulation.start_features(load)
            await trio.sleep(0.3)
            await simulation.run_moves(moves)
            load.cancel_scope.cancel()
        await simulation.finish()
    return simulation.counts


def run(seeds, kind=Simulation):
    counts = Counter()
    for seed in seeds:
        try:
            with patch.multiple("trio._core._run", _ALLOW_DETERMINISTIC_SCHEDULING=True, _r=Random(seed)):
                counts += trio.run(simulate, seed, 8, kind, clock=MockClock(autojump_threshold=0))
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
    return counts
