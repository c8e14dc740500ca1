"""Histories of regions that all change one tree: whoever chooses (a seed, hypothesis, or a list) decides what happens.

What must hold in the end is here, too: one tree everywhere, nothing wrong with it, and every byte that was acknowledged
is in a file, unless somebody who saw it removed it.
"""

from collections.abc import Callable
from itertools import permutations
from typing import Final, TypeAlias

import msgspec

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.protection import Protection
from dwd.model.region import FOUNDER, RegionAdminState
from dwd.statemachine.geo import comparison, merge, merkle
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import keys, merge_rows
from dwd.statemachine.schema.commands import (
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetPolicy,
    SetXattr,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import Confirm, PruneStableChanges
from tests.unit.statemachine.geo.merging_sites import (
    DIRECTORY,
    FILE,
    LINK,
    Site,
    copy_rows,
    exchange,
    quieten,
    sites,
    sync,
    write,
)

Choose: TypeAlias = Callable[[int], int]  # a number below the one that is given

SKEW: Final = 29_000_000_000  # ns: twice this is the most that is not refused; a step of a history takes 2 ns at most
HOUR: Final = 3600_000_000_000  # ns
TOKEN: Final = 4  # bytes: what is written is made of whole ones, each of its own, at places that are whole ones
NAMES: Final = (b"a", b"b", b"c")


class History:
    """Some regions, and what their users have seen."""

    def __init__(self, choose: Choose, number: int = 3) -> None:
        self.choose = choose
        skews = tuple((0, SKEW, -SKEW)[choose(3)] for _ in range(3))
        self.sites = sites(number, skews)
        self.now = 10 * SKEW
        self.written: set[bytes] = set()
        self.removed: set[bytes] = set()
        self.log: list[tuple[int, Operation]] = []

    def pick(
        self, choices: list[tuple[InodeNumber, bytes, InodeNumber, bool]]
    ) -> tuple[InodeNumber, bytes, InodeNumber, bool]:
        """One of them."""
        return choices[self.choose(len(choices))]

    def act(self, site: Site, operation: Operation | None = None) -> None:
        """A user of a region does this, or something to what is there."""
        operation = operation or self._operation(site, entries_of(site))
        before = _tokens(site)
        self.log.append((site.number, operation))
        outcome = site.outcome(operation, self.now)
        if isinstance(outcome, Done):
            after = _tokens(site)
            self.written |= after - before
            self.removed |= before - after

    def _operation(self, site: Site, entries: list[tuple[InodeNumber, bytes, InodeNumber, bool]]) -> Operation:  # noqa: PLR0911
        choose = self.choose
        directories = [ROOT, *(number for _, _, number, is_directory in entries if is_directory)]
        into, name = directories[choose(len(directories))], NAMES[choose(len(NAMES))]
        kind = choose(12) if entries else 0
        if kind <= 1:
            mode = (FILE, DIRECTORY, FILE, DIRECTORY, LINK)[choose(5)]
            return MakeNode(into, name, site.next_number(), mode, 0, 0, 0, b"t" if mode == LINK else b"")
        parent, old, number, is_directory = self.pick(entries)
        if kind == 2:
            return RemoveDirectory(parent, old) if is_directory else Unlink(parent, old)
        if kind <= 5:
            exchanges = kind == 5 and choose(2) == 0
            return Rename(parent, old, into, name, exchange=exchanges)
        if kind == 6:
            return Link(number, into, name)
        if kind == 7:
            return SetAttributes(number, mode=0o600 + choose(8), size=None if is_directory else TOKEN * choose(3))
        if kind == 8:
            value = b"%d" % choose(3)
            return SetXattr(number, b"user." + name, value) if choose(3) else RemoveXattr(number, b"user." + name)
        data = b"".join(b"%04x" % (len(self.log) * 4 + part) for part in range(1 + choose(2)))
        return write(number, TOKEN * choose(3), data, inline=choose(2) == 0)

    def step(self) -> None:
        """Somebody does something, or hears of something."""
        self.now += self.choose(3)
        site = self.sites[self.choose(len(self.sites))]
        kind = self.choose(8)
        if kind < 5:
            self.act(site)
        elif kind < 7:
            others = [other for other in self.sites if other is not site]
            site.fetch(others[self.choose(len(others))], self.now, 1 + self.choose(4))
        elif merge.owes_word(site.state) and self.choose(2):
            site.do(Confirm(), self.now)
        else:
            self._chore(site)

    def _chore(self, site: Site) -> None:
        """What nobody is to notice."""
        kind = self.choose(4)
        if kind == 0:
            site.restart()
        elif kind == 1:
            site.repeat(self.sites[site.number % len(self.sites)], self.now)
        elif kind == 2:
            site.do(PruneStableChanges(), self.now)
            site.housekeep(self.now)
        else:
            directories = [number for _, _, number, is_directory in entries_of(site) if is_directory]
            if directories:
                number = directories[self.choose(len(directories))]
                site.do(SetPolicy(number, (None, Protection(1, 1))[self.choose(2)]), self.now)

    def finish(self) -> None:
        """Everybody hears of everything: now all is the same, and right."""
        exchange(self.sites, self.now)
        self.check()
        for site in self.sites:
            site.housekeep(self.now)
        quieten(self.sites, self.now)
        for site in self.sites:
            site.housekeep(self.now)
        self.check()
        assert [site.kept() for site in self.sites] == [0] * len(self.sites), "something is remembered for ever"

    def check(self) -> None:
        """What must hold when all have heard of the same changes."""
        first, *others = self.sites
        for site in others:
            assert site.tree() == first.tree(), f"region {site.number} shows another tree"
            assert self._conflicts(site) == self._conflicts(first), f"region {site.number} shows other conflicts"
            assert digests(site) == digests(first), f"region {site.number} has another digest"
        assert merge_rows.lost_updates(first.state) == 0
        for site in self.sites:
            site.check()
            there = {number for _, _, number, _ in entries_of(site)}
            assert len(there) + 1 + len(list(site.state.orphans())) == site.state.volume.inodes, "something is nowhere"
        lost = self.written - self.removed - _tokens(first)
        assert not lost, f"nobody removed {sorted(lost)}"

    def _conflicts(self, site: Site) -> object:
        """Their rows and names, without the index of our log."""
        tables = [site.state.store.range(*keys.table(letter)) for letter in (b"x", b"n", b"a")]
        return [(key, msgspec.msgpack.decode(raw)[1:]) for rows in tables for key, raw in rows]


class RoughHistory(History):
    """Clocks are an hour wrong, whole syncs come in between, and a region may be expelled and join again."""

    def __init__(self, choose: Choose) -> None:
        super().__init__(choose)
        self.now = 2 * HOUR
        for site in self.sites:
            site.skew = (0, 0, HOUR, -HOUR)[choose(4)]

    def step(self) -> None:
        """What comes from too far ahead is refused, until the time has passed."""
        kind = self.choose(16)
        if kind == 0:
            self.now += HOUR
        elif kind == 1:
            at = self.choose(3)
            sync(self.sites[at], self.sites[at - 1 - self.choose(2)], self.now)
        elif kind == 2 and self.sites[-1].number == 3:
            self.expel()
        else:
            super().step()

    def _set_clocks(self) -> None:
        """Somebody sets them right, and ends the syncs that were broken off."""
        self.now += 2 * HOUR
        for site in self.sites:
            site.skew = 0
        for _ in range(2):
            for site in self.sites:
                site.do(Confirm(), self.now)  # a sync may have taken another's cursor beyond its last change
            exchange(self.sites, self.now)
            for site, other in permutations(self.sites, 2):
                if site.is_torn(other):
                    sync(site, other, self.now)

    def expel(self) -> None:
        """As `dwd region remove` allows it: all of it has crossed. It joins again while nobody writes."""
        self._set_clocks()
        quieten(self.sites, self.now)
        gone, new = self.sites.pop(), Site(4, 4)
        for site in self.sites:
            site.do(site.about(new.number, RegionAdminState.ACTIVE), self.now)
        self.sites.append(new)
        new.group = gone.group
        new.group[new.number] = new
        for site in self.sites:
            site.do(site.about(gone.number, RegionAdminState.REMOVED), self.now)
        copy_rows(new, self.sites[0], self.now)

    def finish(self) -> None:
        """With clocks that agree."""
        self._set_clocks()
        super().finish()

    def _conflicts(self, site: Site) -> object:
        """Of all that is there: a region that joins is told nothing of what was gone by then."""
        return [merge_rows.contest(site.state, number) for _, _, number, _ in entries_of(site)]


def entries_of(site: Site) -> list[tuple[InodeNumber, bytes, InodeNumber, bool]]:
    """Directory, name and inode of all that is there."""
    found: list[tuple[InodeNumber, bytes, InodeNumber, bool]] = []
    pending = [ROOT]
    while pending:
        parent = pending.pop()
        for entry in list_directory(site.state, parent, 0, 1000)[0]:
            found.append((parent, entry.name, entry.inode.number, entry.inode.is_directory))
            if entry.inode.is_directory:
                pending.append(entry.inode.number)
    return sorted(found)


def _tokens(site: Site) -> set[bytes]:
    """What was written, as far as a file has it."""
    files = {number for _, _, number, _ in entries_of(site) if site.state.inode(number).is_regular}
    contents = [site.read(number) for number in files]
    return {raw[at : at + TOKEN] for raw in contents for at in range(0, len(raw), TOKEN)} - {bytes(TOKEN)}


def digests(site: Site) -> list[tuple[InodeNumber, bytes]]:
    """The leaves of its Merkle tree."""
    inodes = merkle.named(site.state, comparison.realms_of(site.state, FOUNDER), keys.table(b"I"), lambda _: None)
    return [(inode.number, merkle.leaf(site.state, inode).digest) for inode in inodes]


def run(choose: Choose, steps: int, number: int = 3) -> History:
    """A whole history."""
    history = History(choose, number)
    for _ in range(steps):
        history.step()
    history.finish()
    return history


def run_rough(choose: Choose, steps: int) -> None:
    """A whole rough one."""
    history = RoughHistory(choose)
    for _ in range(steps):
        history.step()
    history.finish()
