"""A state machine of regions that copy realms to each other."""

from collections import Counter
from itertools import permutations
from typing import Final

from msgspec.structs import replace

from dwd.model.region import RealmMode, RegionAdminState
from dwd.statemachine.geo import merge, outbox, primary_change, realms
from dwd.statemachine.geo.reconfiguration import for_joiner
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, StoreData
from dwd.statemachine.schema.region_commands import Acked, Confirm, PruneStableChanges, PutRealm
from tests.unit.statemachine.geo.merging_histories import TOKEN, Choose, History, entries_of
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, drive, make, quiesce, sites, write

ROUNDS_MAX: Final = 12
_UNLIMITED: Final = 1 << 30


class Copying(History):
    """Outboxes drop what all have. A fourth region joins, which each learns at its own time. Others copy again."""

    def __init__(self, choose: Choose, counts: Counter[str], primaries: int) -> None:
        """If `primaries` is 0, the root is active-active. Otherwise that many directories are.

        Each of those directories has a different primary region.
        """
        super().__init__(choose)
        self.counts = counts
        if primaries:
            self._share(primaries)

    def _share(self, primaries: int) -> None:
        self.sites = first, *_ = sites(3, tuple(site.skew for site in self.sites), RealmMode.HOME)
        for primary in self.sites[:primaries]:
            directory, number = make(first, b"%d" % primary.number, self.now, DIRECTORY), realms.next_realm(first.state)
            first.do(PutRealm(number, directory, first.number, 1, RealmMode.ACTIVE_ACTIVE), self.now)
            quiesce(self.sites, self.now)
            if primary is not first:
                realm = realms.shown(region_rows.realms(primary.state)[number])
                primary.do(replace(realm, primary=primary.number, epoch=2), self.now)
        quiesce(self.sites, self.now)

    def step(self) -> None:
        """Take a random step, usually a write or a delivery."""
        self.now += self.choose(3) * (1 if self.choose(4) else 10_000_000_000)
        at, kind = self.choose(len(self.sites)), self.choose(40)
        site, other = self.sites[at], self.sites[at - 1 - self.choose(len(self.sites) - 1)]
        if kind < 11:
            self._write(site)
        elif kind < 35:
            self._replicate(site, other, (_UNLIMITED, self.choose(12))[self.choose(2)])
        elif kind < 37:
            site.do(PruneStableChanges(), self.now)
            site.run_maintenance(self.now, has_space=True)
        elif len(self.sites) == 3:
            self._join()
        else:
            self._disrupt(site, other, kind - 37)

    def _disrupt(self, site: Site, other: Site, kind: int) -> None:
        """Make a region copy again, but only one at a time, so that most regions can write."""
        if kind == 2 and not any(merge.copied_from(site.state) for site in self.sites):
            primary_change.copy_all(site.state, other.number)

    def _write(self, site: Site) -> None:
        if merge.copied_from(site.state) or site.needs_resync(self.sites[0]):
            self._write_at_primary(site)
            return
        files = sorted({inode for _, _, inode, _ in entries_of(site) if site.state.inode(inode).is_regular})
        if len(files) < 2 or self.choose(6):
            self.act(site)
            return
        both = {files[self.choose(len(files))] for _ in range(2)}
        written = (FileData(inode, (), ((TOKEN, b"%04x" % (len(self.log) * 4 + at)),)) for at, inode in enumerate(both))
        self.act(site, StoreData(None, tuple(written)))

    def _write_at_primary(self, site: Site) -> None:
        """Write only to realms whose primary this is. A read-only realm may be partially resynced."""
        for realm in region_rows.realms(site.state).values():
            if realm.primary == site.number and realm.merges and realms.is_locally_writable(site.state, realm):
                token = b"%04x" % (len(self.log) * 4)
                operation = write(make(site, token, self.now, parent=realm.root), 0, token)
                site.do(operation, self.now)
                self.log.append((site.number, operation))
                self.written.add(token)

    def _join(self) -> None:
        first = self.sites[0]
        new = Site(4, 4, realms=tuple(map(for_joiner, region_rows.realms(first.state).values())))
        first.do(first.region_command(new.number, RegionAdminState.ACTIVE), self.now)
        new.group = first.group
        first.group[new.number] = new
        self.sites.append(new)

    def _replicate(self, site: Site, other: Site, steps: int) -> None:
        """Replicate from another region as the daemons do."""
        for region, unknown in permutations((site, other)):
            if region_rows.find_region(region.state, unknown.number) is None:
                region.do(region.region_command(unknown.number, RegionAdminState.ACTIVE), self.now)
        if site.needs_resync(other) or not outbox.reaches_back(other.state, site.cursor(other)):
            self._sync(site, other, steps)
        elif not site.fetch(other, self.now, 1 + min(steps, 999)) and outbox.last(other.state) <= site.cursor(other):
            highest_ack = max(region.acked for region in region_rows.regions(other.state))
            site.do(Replicate(other.number, site.cursor(other), (), highest_ack), self.now)
        if not site.needs_resync(other) and not merge.copied_from(site.state):
            other.do(Acked(site.number, site.cursor(other)), self.now)
        if merge.owes_ack(site.state):
            site.do(Confirm(), self.now)

    def _sync(self, site: Site, other: Site, steps: int) -> None:
        was_copied = other.number in merge.copied_from(site.state)
        drive(site, other, self.now, None, steps)
        self.counts["tries that gave way"] += merge_rows.is_deferred(site.state, other.number)
        if was_copied and other.number not in merge.copied_from(site.state):
            self.counts.update({"copies": 1, "without some changes": bool(other.kept())})

    def finish(self) -> None:
        """Check that no resync is stuck and that every region can write again."""
        for _ in range(ROUNDS_MAX):
            self.now += 10_000_000_000
            for site, other in permutations(self.sites, 2):
                self._replicate(site, other, _UNLIMITED)
        assert not any(site.needs_resync(other) for site, other in permutations(self.sites, 2)), (
            "a resync did not finish"
        )
        assert not any(realms.pledged_to(site.state) for site in self.sites)
        for site in self.sites:
            site.do(Confirm(), self.now)  # a cut may have consumed its last confirmation
        super().finish()
        assert not any(merge_rows.lost_updates(site.state) for site in self.sites)

    def _conflicts(self, site: Site) -> object:
        """Return the conflicts of existing files only: a joining region never learns of those already deleted."""
        return [merge_rows.contest(site.state, number) for _, _, number, _ in entries_of(site)]
