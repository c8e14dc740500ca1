"""Three regions, realms with one home beside active-active ones: a whole sync by a descent does what listing all does.

DWFS_HISTORIES says how many are drawn, from DWFS_FIRST_SEED on; with `-s` the test counts their descents.
"""

import copy
import os
import random
from collections import Counter
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dwd.geo.core.resync_target import Merge, MerkleDiffResult, Step
from dwd.model.errors import RegionRefused
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import RealmMode
from dwd.statemachine.geo import merkle
from dwd.statemachine.geo.missing_data import has_missing
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.geo.resync_messages import ResyncQuery
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, Reap, StoreData, Unlink
from dwd.statemachine.schema.region_commands import PutRealm
from tests.harness.sizes import size
from tests.unit.statemachine.geo.merging_histories import Choose, History
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, FILE, Site, drive, exchange, make, sites, write
from tests.unit.statemachine.geo.sites import copy_of, descended

_HISTORIES: Final = size(15, 60, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 60
_WHOLE: Final = 1 << 30


class _Mixed(History):
    """The first region is the home of all at first, and all may change /shared. `counts`: what came of the syncs."""

    def __init__(self, choose: Choose, counts: Counter[str]) -> None:
        super().__init__(choose)
        self.counts = counts
        self.sites = first, *_ = sites(3, mode=RealmMode.HOME)
        for name, mode in ((b"shared", RealmMode.ACTIVE_ACTIVE), (b"owned", RealmMode.HOME), (b"plain", None)):
            folder = make(first, name, self.now, DIRECTORY)
            for file in (b"a", b"b"):
                first.do(write(make(first, file, self.now, parent=folder), 0, b"of old", inline=True), self.now)
            if mode is not None:
                first.do(PutRealm(next_realm(first.state), folder, first.number, 1, mode), self.now)
        exchange(self.sites, self.now)

    def step(self) -> None:
        """Also between a descent and the first command."""
        site, origin = self._two()
        if self.choose(5):
            self._happen(site, origin)
        else:
            self._sync(site, origin)

    def _two(self) -> tuple[Site, Site]:
        at = self.choose(3)
        return self.sites[at], self.sites[at - 1 - self.choose(2)]

    def _happen(self, site: Site, other: Site) -> None:
        self.now += 1 + self.choose(3)
        kind = self.choose(40)
        if kind < 6:
            self._come_and_go(site)
        elif kind < 24:
            for _ in range(4):  # most are refused: they are of another home, or of two realms
                operation = self._operation(site, self._entries(site))
                self.log.append((site.number, operation))
                site.outcome(operation, self.now)
        elif kind < 33:
            site.fetch(other, self.now, 1 + self.choose(1 + self.choose(16)))
        elif kind < 35:
            self._write_two(site)
        elif kind < 36:
            site.do(Reap(tuple(site.state.orphans())), self.now)
        else:
            site.outcome(self._of_a_realm(site), self.now)

    def _entries(self, site: Site) -> list[tuple[InodeNumber, bytes, InodeNumber, bool]]:
        """By rows: in a mixture a directory may lie in itself."""
        rows = ((key, records.ENTRY.decode(raw).number) for key, raw in site.state.store.range(*keys.table(b"D")))
        found = ((key, site.state.find_inode(number)) for key, number in rows)
        return [
            (InodeNumber(keys.number_of(key)), keys.entry_name(key), inode.number, inode.is_directory)
            for key, inode in found
            if inode is not None
        ]

    def _come_and_go(self, site: Site) -> None:
        """A file that is in no tree, unless only its making has arrived."""
        folder = self._folder(site)
        site.outcome(MakeNode(folder, b"brief", site.next_number(), FILE, 0, 0), self.now)
        site.outcome(Unlink(folder, b"brief"), self.now)

    def _folder(self, site: Site) -> InodeNumber:
        folders = [ROOT, *(number for _, _, number, is_directory in self._entries(site) if is_directory)]
        return folders[self.choose(len(folders))]

    def _write_two(self, site: Site) -> None:
        """They may be of both kinds of realm, as from a mount that has not heard of one."""
        entries = self._entries(site)
        numbers = sorted({self.pick(entries)[2] for _ in range(2)})
        site.outcome(StoreData(None, tuple(FileData(one, (), ((1, b"%d" % self.now),)) for one in numbers)), self.now)

    def _of_a_realm(self, site: Site) -> PutRealm:
        """It is taken over, gets another mode, or is made: in any other, or around one."""
        realms = [one for one in region_rows.realms(site.state).values() if one.root]
        realm, kind = realms[self.choose(len(realms))], self.choose(5)
        mode = (RealmMode.HOME, RealmMode.ACTIVE_ACTIVE)[self.choose(2)]
        if kind < 3:
            return replace(shown(realm), home=site.number, epoch=realm.epoch + (realm.home != site.number))
        if kind == 3:
            return replace(shown(realm), mode=mode)
        return PutRealm(next_realm(site.state), self._folder(site), site.number, 1, mode)

    def _sync(self, site: Site, origin: Site) -> None:
        """A twin of the region lists all inodes."""
        if site.is_torn(origin):
            self._drive(site, origin, None, 1)  # as the daemon does
        found = self._descend(site, origin)
        third = next(one for one in self.sites if one not in {site, origin})
        for _ in range(self.choose(3)):
            if self.choose(4):
                self._happen(site, (origin, third)[self.choose(2)])
            else:
                self._drive(site, third, None, _WHOLE)
        steps, twin, cursor = (_WHOLE, _WHOLE, self.choose(12))[self.choose(3)], copy.copy(site), site.cursor(origin)
        twin.state = copy_of(site.state)
        told = self._drive(site, origin, found, steps)
        if steps != _WHOLE or site.is_torn(origin):
            return
        self.counts["ended"] += 1
        if found is None or not any(isinstance(step, ResyncQuery) and step.differing is not None for step in told):
            return
        self._drive(twin, origin, None, _WHOLE)
        assert _named(site) == _named(twin)
        has_merged = any(isinstance(step, Merge) and step.upto > cursor for step in told)
        self.counts.update({"by a descent": 1, "behind a merge": has_merged, "that differed": bool(found.numbers)})

    def _descend(self, site: Site, origin: Site) -> MerkleDiffResult | None:
        """Nothing differs in silence."""
        found = descended(origin.state, site)
        assert found is None or not found[1].doubts.rows
        return None if found is None else found[0]

    def _drive(self, site: Site, origin: Site, differing: MerkleDiffResult | None, steps: int) -> list[Step]:
        with suppress(RegionRefused):
            return drive(site, origin, self.now, differing, steps)
        return []


def _named(site: Site) -> dict[InodeNumber, tuple[bytes, bytes | None]]:
    """Leaves and bytes of all inodes that claim to have a name; a sync that was broken off leaves bytes missing."""
    inodes = merkle.named(site.state, region_rows.realms(site.state), keys.table(b"I"), lambda _: None)
    return {one.number: (merkle.leaf(site.state, one).digest, _bytes(site, one)) for one in inodes}


def _bytes(site: Site, inode: Inode) -> bytes | None:
    return site.read(inode.number) if inode.is_regular and not has_missing(site.state, inode.number) else None


def test_a_descent_does_what_a_list_does() -> None:
    """And there are descents, also with a cursor that active-active changes move."""
    counts = Counter[str]()
    for seed in range(_FIRST, _FIRST + _HISTORIES):
        history = _Mixed(random.Random(seed).randrange, counts)
        try:
            for _ in range(_STEPS):
                history.step()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    print(dict(counts))  # noqa: T201 - for who runs the long form
    assert min(counts["behind a merge"], counts["that differed"]) > _HISTORIES // 2
