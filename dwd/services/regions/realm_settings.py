"""Which region is the home of what, and how changes of it are taken: as an operator asks for it.

Rules: the home speaks for a realm, and whoever takes its place (promoting.py). A home that closed a realm for nobody
takes changes again after a while.
"""

import errno
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal, NothingToDo, Overloaded, Refusal, RegionRefused, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import REALM_INODES_MAX
from dwd.model.region import VOTERS_MIN, GeoLevel, RealmId, RealmMode, RegionId
from dwd.model.shown import shown_name
from dwd.namespace import outbox, region_rows
from dwd.namespace.change_effects import LAST_WRITE_WINS, POLICY
from dwd.namespace.comparing import NAMED_MAX
from dwd.namespace.contested import MANUAL
from dwd.namespace.locating import paths, resolve
from dwd.namespace.realms import is_leased, may_fail_over, next_realm, shown
from dwd.namespace.records import RealmRecord
from dwd.namespace.region_commands import PutRealm, TakeMixture
from dwd.namespace.reshaping import needs_agreement
from dwd.ports import RegionCalls
from dwd.services.metadata.snapshots import Snapshots
from dwd.services.regions.agreeing import Agreeing
from dwd.services.regions.promoting import Promotion
from dwd.services.regions.regions import Regions, told
from dwd.services.upkeep.questions import volume_path
from dwd.wire.region_messages import AskLeaves, AskRegions, CloseRealm, KnownRegions, Leaves, RealmClosed
from dwd.wire.reports_regions import GeoLevelName, GeoModeName, PromoteReport, RealmReport, RealmRow

_log = logging.getLogger("dwd")
_ANSWER_S_MAX: Final = 5.0
_KNOWN_S_MAX: Final = 15.0  # until regions that have just joined know each other
CLOSED_S_MAX: Final = 90.0  # longer than that: nobody took over
_KEEP_BOTH: Final = b"keep-both"
_VALUE_BYTES_SHOWN: Final = 40
_MODES: Final[dict[RealmMode, GeoModeName]] = {RealmMode.HOME: "home", RealmMode.ACTIVE_ACTIVE: "active-active"}
_LEVELS: Final[dict[GeoLevel, GeoLevelName]] = {
    GeoLevel.EVENTUAL: "eventual",
    GeoLevel.LOCAL: "local",
    GeoLevel.QUORUM: "quorum",
    GeoLevel.STRONG: "strong",
}
_MODE_NAMES: Final = {name: mode for mode, name in _MODES.items()}
_LEVEL_NAMES: Final = {name: level for level, name in _LEVELS.items()}


@attrs.define(eq=False)
class RealmSettings:
    """On every node; what it changes goes through the log."""

    regions: Regions
    calls: RegionCalls
    snapshots: Snapshots
    agreeing: Agreeing
    _closed: dict[RealmId, float] = attrs.field(factory=dict, init=False)  # since when, as far as was looked

    @property
    def _realms(self) -> dict[RealmId, RealmRecord]:
        return region_rows.realms(self.regions.metadata.state)

    # ---- settings ----

    async def set(
        self,
        path: str,
        mode: GeoModeName | None = None,
        level: GeoLevelName | None = None,
        *,
        forwards: bool | None = None,
        fails_over: bool | None = None,
    ) -> RealmReport:
        """Say how changes of a directory and all below it are taken; what is None stays.

        Raises:
            NamespaceRefusal: there is no such path.
            NothingToDo: this volume has no regions.
            RegionRefused: another region is its home, or it cannot be set apart.
            Overloaded: it cannot fail over until all regions know each other; or they have to agree, and do not.
        """
        top = resolve(self.regions.metadata.state, volume_path(path))
        if (mode, level, forwards, fails_over) != (None,) * 4:
            wish = partial(self._wished, path, mode, level, forwards=forwards, fails_over=fails_over)
            said = wish()
            if fails_over is not None and may_fail_over(said) and len(said.voters) >= VOTERS_MIN:  # else it is refused
                await self._introduce(said.voters)
            async with self.agreeing.turn():
                await self._say(wish)
        now = self._realms.get(self.regions.metadata.state.inode(top.number).realm)
        if now is None:
            raise NothingToDo("this volume has no regions: `dwd region token create` makes it the first of a group")
        return RealmReport(path=path, realm=self._row(now, path))

    def _wished(
        self,
        path: str,
        mode: GeoModeName | None,
        level: GeoLevelName | None,
        *,
        forwards: bool | None,
        fails_over: bool | None,
    ) -> PutRealm:
        """The command for that, as things are now."""
        top = resolve(self.regions.metadata.state, volume_path(path))
        realm = self._realm_at(top)
        chosen = realm or self._new(top)
        self._check_home(chosen)
        said = replace(
            chosen,
            mode=chosen.mode if mode is None else _MODE_NAMES[mode],
            level=chosen.level if level is None else _LEVEL_NAMES[level],
            forwards=chosen.forwards if forwards is None else forwards,
        )
        if realm is None and not may_fail_over(said):
            said = replace(said, voters=())  # those of the directory above
        return said if fails_over is None else self._failing_over(said, fails_over=fails_over)

    async def _say(self, wish: Callable[[], PutRealm]) -> None:
        """While the regions come to agree, the path may come to mean another directory."""
        said = wish()
        realm = self._concerned(said)
        if not (needs_agreement(realm, said) and self.regions.metadata.state.inode(said.root).is_directory):
            await self._put(said)
            return

        async def say() -> None:
            if self._concerned(now := wish()).id != realm.id:
                raise _explained(NamespaceRefusal(errno.ESTALE))
            await self._put(now)

        await self.agreeing.while_agreed(realm, say)

    def _concerned(self, said: PutRealm) -> RealmRecord:
        """Its realm, or the one in which it is to be made."""
        return self._realms[self.regions.metadata.state.inode(said.root).realm]

    def _failing_over(self, realm: PutRealm, *, fails_over: bool) -> PutRealm:
        """With all regions that there are as voters, or none. Raises NothingToDo: it is so."""
        every = (one.id for one in region_rows.regions(self.regions.metadata.state) if one.is_present)
        voters = tuple(every) if fails_over else ()
        if voters == realm.voters:
            raise NothingToDo("these regions decide it already" if voters else "it does not fail over by itself")
        return replace(realm, voters=voters)

    async def _introduce(self, voters: Collection[RegionId]) -> None:
        """Have each know the others: once the home is lost, who does not know another does not let it in.

        Raises Overloaded: one of them is away, or has not taken it in; one that has just joined is waited for.
        """
        problem = ""
        with trio.move_on_after(_KNOWN_S_MAX):
            while True:
                try:
                    problem = await self._who_lacks(voters)
                except DwError as failure:
                    problem = str(failure)
                if not problem:
                    return
                await trio.sleep(0.2)
        raise Overloaded(f"the regions that would decide do not all know each other yet ({problem}): ask again")

    async def _who_lacks(self, voters: Collection[RegionId]) -> str:
        """Tell the others who is a region, and return what one of them does not know then."""
        every = tuple(map(told, region_rows.regions(self.regions.metadata.state)))
        for voter in voters:
            if voter == self.regions.me:
                continue
            reply, _ = await self.calls.ask(voter, AskRegions(every), _ANSWER_S_MAX)
            known = {one.id for one in reply.regions} if isinstance(reply, KnownRegions) else set()
            if missing := set(voters) - known:
                return f"region {self._name(voter)} lacks {', '.join(map(self._name, sorted(missing)))}"
        return ""

    def _realm_at(self, top: Inode) -> PutRealm | None:
        """The realm that a directory is the top of, as it would be said."""
        found = next((one for one in self._realms.values() if one.root == top.number), None)
        return None if found is None else shown(found)

    def _new(self, top: Inode) -> PutRealm:
        """One that begins here."""
        if not self.regions.me:
            raise NothingToDo("this volume has no regions: `dwd region token create` makes it the first of a group")
        above = self._realms[top.realm]
        about = (top.number, above.home, 1, above.mode, above.level, above.forwards)
        return PutRealm(next_realm(self.regions.metadata.state), *about, voters=above.voters)

    def _check_home(self, realm: PutRealm) -> None:
        if realm.home != self.regions.me:
            raise RegionRefused(f"region {self._name(realm.home)} is its home: say that there")

    async def _put(self, realm: PutRealm | TakeMixture) -> None:
        try:
            await self.regions.metadata.perform(realm)
        except NamespaceRefusal as refusal:
            raise _explained(refusal) from refusal
        await self.regions.metadata.barrier()

    def _name(self, region: RegionId) -> str:
        found = region_rows.find_region(self.regions.metadata.state, region)
        return str(region) if found is None else found.name

    def _row(self, realm: RealmRecord, path: str) -> RealmRow:
        return RealmRow(
            path=path,
            home=self._name(realm.home),
            mode=_MODES[realm.mode],
            level=_LEVELS[realm.level],
            forwards=realm.forwards,
            epoch=realm.epoch,
            fails_over=bool(realm.voters),
            conflicts=self._conflicts(realm),
            closed=realm.closed,
        )

    def _conflicts(self, realm: RealmRecord) -> str:
        """A value that is no policy cannot be refused by the log: regions of an older version take it."""
        state = self.regions.metadata.state
        if realm.mode is not RealmMode.ACTIVE_ACTIVE or region_rows.is_witness(state):
            return ""
        value = state.find_xattr(realm.root, POLICY)
        said = _KEEP_BOTH if value is None else value
        if said in {_KEEP_BOTH, LAST_WRITE_WINS, MANUAL}:
            return shown_name(said)
        return f"keep-both, for `{shown_name(said[:_VALUE_BYTES_SHOWN])}` is no policy"

    async def rows(self) -> Iterator[RealmRow]:
        """All realms. A witness has no directories: it asks their homes where they are."""
        realms = [one for one in self._realms.values() if one.root]
        told: dict[InodeNumber, bytes] = {}
        if region_rows.is_witness(self.regions.metadata.state):
            with trio.move_on_after(_ANSWER_S_MAX):
                async with trio.open_nursery() as nursery:
                    for home in {one.home for one in realms}:
                        roots = [one.root for one in realms if one.home == home and one.root != ROOT]
                        nursery.start_soon(self._ask_paths, home, roots, told)
        return self._rows(realms, told.items())

    async def _ask_paths(self, home: RegionId, roots: Sequence[InodeNumber], told: dict[InodeNumber, bytes]) -> None:
        with suppress(DwError):  # then their numbers are shown
            for first in range(0, len(roots), NAMED_MAX):
                request = AskLeaves(tuple(roots[first : first + NAMED_MAX]), (), with_paths=True)
                reply, _ = await self.calls.ask(home, request, _ANSWER_S_MAX)
                told.update(reply.look.paths if isinstance(reply, Leaves) else ())

    def _rows(
        self, realms: Collection[RealmRecord], told: Iterable[tuple[InodeNumber, bytes]] = ()
    ) -> Iterator[RealmRow]:
        found = dict(told) | paths(self.regions.metadata.state, {one.root for one in realms})
        named = (shown_name(found[one.root]) if one.root in found else f"inode {one.root}" for one in realms)
        return map(self._row, realms, named)

    # ---- another home ----

    async def promote(self, name: str, path: str, *, force: bool, dry_run: bool) -> PromoteReport:
        """Make this region the home of a realm, or of all.

        Raises:
            NothingToDo: it is already.
            Refusal: another region was named: it is that one which takes over.
            RegionRefused: this region is a witness; or the path has no home of its own; or what is here is a mixture,
                most regions decide, or another one has taken over or may have acknowledged bytes or changes that are
                missing here, and `force` does not waive that.
            Overloaded: the home goes on, and there is too much that has not come yet.
        """
        if name and self.regions.find(name).id != self.regions.me:
            raise Refusal(f"it is region {name} that takes over: say `dwd region promote` there")
        self.regions.check_has_data(self.regions.me)
        only = None if not path else resolve(self.regions.metadata.state, volume_path(path)).number
        whole = (one for one in self._realms.values() if one.root)  # one that was dissolved is part of another
        wanted = [one for one in whole if one.home != self.regions.me and only in {None, one.root}]
        if self.regions.me and only is not None and all(one.root != only for one in self._realms.values()):
            raise RegionRefused(
                f"{path} has no home of its own: `dwd geo mode PATH home`, said at its home, gives a directory one"
            )
        if not wanted:
            raise NothingToDo("this region is the home of that already, or of nothing because there are no regions")
        warning = await Promotion(self.regions, self.calls, self.snapshots, self._put, force, dry_run).run(wanted)
        rows = tuple(self._rows([self._realms[one.id] for one in wanted if self._realms[one.id].root]))
        return PromoteReport(realms=rows, dry_run=dry_run, warning=warning)

    async def close(self, sender: RegionId, request: CloseRealm) -> RealmClosed:
        """Another region is about to take over: from now on nothing is taken here.

        Raises:
            RegionRefused: this region is not its home any more. Its record says who is.
            Overloaded: not now.
            Unreachable: the log takes nothing.
        """
        if self.agreeing.is_busy:
            raise Overloaded("its home is changing a mode or level, or handing a directory over: ask again")
        async with self.agreeing.turn():
            await self.agreeing.recall(_ANSWER_S_MAX / 2)  # who asks would take us for lost
            with trio.move_on_after(_ANSWER_S_MAX):
                return await self._close(sender, request)
        raise Unreachable("its home cannot log anything")

    async def _close(self, sender: RegionId, request: CloseRealm) -> RealmClosed:
        realm = self._realms.get(request.realm)
        if realm is None or (realm.home, realm.epoch) != (self.regions.me, request.epoch):
            raise RegionRefused(f"region {self.regions.me} is not the home of realm {request.realm}")
        if is_leased(realm):
            raise Overloaded("most regions decided who is its home, and do not know yet that they do not: ask again")
        if not realm.closed:
            _log.info("region %d takes over realm %d: nothing is changed in it here", sender, realm.id)
            await self._put(replace(shown(realm), closed=True))
        state = self.regions.metadata.state
        last = outbox.last(state, self._realms[realm.id].changed)  # the record also changes by what is never shipped
        return RealmClosed(max(last, state.volume.outbox_after))

    async def open_again(self) -> None:
        """On the leader, now and then: what was closed for somebody who has not taken over."""
        if self.agreeing.is_busy:
            return
        now = trio.current_time()
        closed = {one.id for one in self._realms.values() if one.closed and one.root and one.home == self.regions.me}
        self._closed = {one: self._closed.get(one, now) for one in closed}
        for one, since in self._closed.items():
            if now - since > CLOSED_S_MAX:
                _log.warning("nobody has taken over realm %d: it is open again", one)
                async with self.agreeing.turn():
                    await self._put(replace(shown(self._realms[one]), closed=False))


def _explained(refusal: NamespaceRefusal) -> DwError:
    """What the namespace's errno means here."""
    failure, text = _REFUSALS.get(refusal.number, (None, ""))
    return refusal if failure is None else failure(text)


_REFUSALS: Final[dict[int, tuple[type[RegionRefused | Overloaded], str]]] = {
    errno.ENOTDIR: (RegionRefused, "that is no directory: a file is as the directory that it is in"),
    errno.ENOTEMPTY: (
        RegionRefused,
        (
            f"there are more than {REALM_INODES_MAX} files in it: a directory of that size cannot be set apart; "
            "say it of a new, empty directory and move the files there, or of smaller directories in it first"
        ),
    ),
    errno.EXDEV: (
        RegionRefused,
        "a file in it has a name outside of it, too: what is set apart has all its names inside",
    ),
    errno.EBUSY: (RegionRefused, "what is here of its home is a mixture until the whole sync under way has ended"),
    errno.EINVAL: (
        RegionRefused,
        f"it fails over by itself only in mode home, at level quorum or strong, among {VOTERS_MIN} regions or more",
    ),
    errno.ESTALE: (Overloaded, "it was changed by others meanwhile: ask again"),
    errno.EAGAIN: (Overloaded, "most regions that decided who is its home do not know yet that they do not: ask again"),
    errno.EOVERFLOW: (Overloaded, "there are as many realms as there can be"),
}
