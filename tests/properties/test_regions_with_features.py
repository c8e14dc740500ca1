"""Snapshots, seals, quotas and file operations through promotions, outbox overflows and interrupted resyncs."""

import inspect
import random

import pytest

from dwd.geo.core import divergence
from dwd.model.cluster_version import NEWEST
from dwd.statemachine.geo import merkle
from dwd.statemachine.geo.shipping import may_release
from dwd.statemachine.namespace import quotas
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import (
    commands,
    file_commands,
    group_version,
    keys,
    records,
    region_rows,
    retention_rows,
    unnamed_rows,
)
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, PlaceHold, ReleaseHold, Retain, SealTarget
from dwd.statemachine.schema.store_snapshot import snapshot_state
from tests.harness.sizes import sampled, size
from tests.properties.regions_machine import Regions
from tests.unit.statemachine.geo.merging_histories import FaultyHistory
from tests.unit.statemachine.volume import DIRECTORY, FILE, STEP_NS

pytestmark = pytest.mark.slow
SESSION = b"s" * 16
SEEDS = range(size(60, 1500, "DWFS_HISTORIES"))


def check_snapshots(state, known, read=lambda extent: b""):
    """Each snapshot has what the live state had when the snapshot was first seen."""

    def contents(source):
        inodes = (records.INODE.decode(raw) for _, raw in source.store.range(*keys.table(b"I")))
        named = {1} | {records.ENTRY.decode(raw).number for _, raw in source.store.range(*keys.table(b"D"))}
        return [
            (inode, merkle._hashed(merkle._content(source, inode)), data(source, inode.number))
            for inode in inodes
            if inode.number in named
        ]

    def data(source, number):
        rows = [list(source.store.range(*keys.rows_of(letter, number))) for letter in (b"D", b"X")]
        return rows, b"".join(read(extent) for _, extent in extents_within(source, number, 0, 1000))

    for snapshot in state.snapshots.by_id:
        if snapshot not in known:
            known[snapshot] = contents(state)
        assert contents(snapshot_state(state, snapshot)) == known[snapshot]


def linkable(state):
    """Return the unnamed files. One whose realm was dissolved can only be released."""
    numbers = (number for _, number in unnamed_rows.listed(state))
    return frozenset(number for number in numbers if region_rows.realms(state)[state.inode(number).realm].root)


class History(Regions):
    def __init__(self):
        super().__init__()
        self.snapshots = [{}, {}, {}]
        for site in self.sites:
            site.do(group_version.RECORD)
            site.do(commands.OpenSession(SESSION, "/mnt"))

    def by_mount(self, site, operation):
        self.sites[site].outcome(operation, SESSION, len(self.sites[site].log))

    def seal(self, site, node, name, which):
        local = self.sites[site]
        number, rows = self.node(local, node), local.store.range(*keys.table(b"D"))
        found = (key for key, raw in rows if records.ENTRY.decode(raw).number == number)
        targets = (SealTarget(number, tuple((keys.number_of(key), keys.entry_name(key)) for key in found)),)
        retain = Retain(targets, local.now + which * STEP_NS, STEP_NS)
        self.change(site, retain if which % 2 else PlaceHold(targets, name.decode()))

    def unseal(self, site, name):
        state = self.sites[site].state
        self.change(site, AdvanceRetentionClock(retention_rows.summary(state).step, 10**10))
        for number, _ in list(retention_rows.seals(state)):
            self.change(site, ReleaseHold((number,), name.decode()))

    def quota(self, site, node, which):
        number = self.node(self.sites[site], node, directory=True)
        project = self.sites[site].state.quotas.by_directory.get(number)
        self.change(site, DropQuota(project) if project and which % 2 else PutQuota(number, which, which))

    def background(self, site):
        state = self.sites[site].state
        for project in state.quotas.pending | state.quotas.scanning:
            self.change(site, ScanQuota(project))
        for _, number in list(unnamed_rows.listed(state, unnamed_rows.NO_SESSION)):
            if may_release(state, number):
                self.change(site, file_commands.ReleaseUnnamed(number))

    def unnamed(self, site, parent, name, which, data):
        local = self.sites[site]
        directory = self.node(local, parent, directory=True)
        for _, number in list(unnamed_rows.listed(local.state, SESSION))[:1]:
            self.by_mount(site, commands.StoreData(None, (commands.FileData(number, inline=((0, data),)),)))
            endings = (commands.Link(number, directory, name), file_commands.ReplaceEntry(directory, name, number))
            self.by_mount(site, (*endings, file_commands.ReleaseUnnamed(number))[which % 3])
        self.by_mount(site, file_commands.MakeUnnamed(directory, 0, FILE, 1, 2))
        if not which:
            local.do(commands.CloseSession(SESSION))
            local.do(commands.OpenSession(SESSION, "/mnt"))

    def allocate(self, site, node, offset, which):
        self.change(site, file_commands.Allocate(self.node(self.sites[site], node), offset, 3, which > 1, which < 5))

    def whiteout(self, site, parent, name, into, new):
        source, target = (self.node(self.sites[site], which, directory=True) for which in (parent, into))
        self.change(site, commands.LeaveWhiteout(source, name, target, new, True, 0, 0, 0))

    def snapshot(self, site, name):
        self.change(site, CreateSnapshot(name.decode(), "", 0))

    def check_divergent_files(self, site, realm):
        """A file whose seal the new primary never had is exported too."""
        super().check_divergent_files(site, realm)
        inherited = {(number, seen[4:]) for view in self._inherited(realm) for number, seen in view.items()}
        for number, seen in site.view(realm.id).items():
            if seen[0].is_sealed and seen[0].is_regular and (number, seen[4:]) not in inherited:
                assert number in divergence.to_keep(site.state, realm)

    def check_all(self):
        self.each_replica_shows_a_past_state_of_its_primary()
        self.each_region_is_intact()  # fsck recounts quotas, pins and the references to segments
        for site, known in zip(self.sites, self.snapshots, strict=True):
            check_snapshots(
                site.state, known, lambda e, site=site: e.data or site.written[e.segment][e.at :][: e.length]
            )


_STEPS = {
    "make": 8,
    "ship": 10,
    "write": 4,
    "unnamed": 4,
    "background": 6,
    "sync": 4,
    "seal": 3,
    "rename": 3,
    "other": 3,
}
_STEPS |= dict.fromkeys(("unseal", "quota", "allocate", "whiteout", "snapshot", "forget"), 2)
_STEPS |= dict.fromkeys(("attributes", "reap", "restart", "compact", "promote", "force", "realm"), 1)
_ARGUMENTS = {"mode": (FILE, DIRECTORY), "kind": ("link", "unlink", "rmdir"), "size": (0, 3), "data": (b"x", b"abcde")}
_ARGUMENTS |= {"steps": (2, 3, 4, 5, 6, 99, 99, 99), "rows": range(1, 30), "closed": (False,)}
_ARGUMENTS |= dict.fromkeys(("name", "new"), (b"a", b"b", b"c")) | dict.fromkeys(("site", "origin"), (0, 0, 1, 1, 2))
_ARGUMENTS |= dict.fromkeys(("inline", "exchange", "again", "descends"), (False, True))


@pytest.mark.parametrize("seed", sampled(SEEDS, 6))
def test_features_keep_their_invariants_in_every_region(seed):
    generator, history = random.Random(seed), History()
    for name in generator.choices(list(_STEPS), list(_STEPS.values()), k=120):
        step = getattr(history, name)
        step(**{key: generator.choice(_ARGUMENTS.get(key, range(10))) for key in inspect.signature(step).parameters})
        history.check_all()
    history.teardown()
    assert len({linkable(site.state) for site in history.sites}) == 1
    for site in (0, 1, 2) * 2:
        history.background(site)
    history.check_all()
    for state in (site.state for site in history.sites):
        assert not any(quotas.can_begin(state, state.quotas.by_id[project]) for project in state.quotas.pending)


@pytest.mark.parametrize("seed", sampled(SEEDS, 6))
def test_a_rollback_of_active_active_changes_leaves_snapshots_unchanged(seed):
    generator = random.Random(seed)
    world = FaultyHistory(generator.randrange)
    snapshots = {site.number: {} for site in world.sites}
    for site in world.sites:
        site.do(commands.RaiseVersion(NEWEST), world.now)
    for step in range(60):
        world.now += 1
        site, other = generator.sample(world.sites, 2)
        world.act(site)
        if step % 4 == 0:
            site.fetch(other, world.now, generator.randint(1, 6))
            site.run_maintenance(world.now)
        if step % 7 == 0:
            site.do(CreateSnapshot(str(step), "", 0), world.now)
        check_snapshots(site.state, snapshots[site.number])
        site.check()
    assert any(snapshots.values())
