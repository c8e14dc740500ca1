"""One `dwd region promote`: this region becomes the home of some realms, or says what would come of that.

Rules: where the home can be asked it takes no more changes first, and we wait until we have all there are: nothing is
lost or parts. Where it cannot, we go on from what we have, and what we never had is kept at the old home when that
comes back. A dry run asks whom the real one would, and has nothing logged anywhere.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RegionId, RegionStanding
from dwd.namespace import missing, mixtures, region_rows, taking_over
from dwd.namespace.comparing import Moment
from dwd.namespace.realms import is_leased, is_mixture, shown
from dwd.namespace.records import RealmRecord
from dwd.namespace.region_commands import PutRealm, TakeMixture
from dwd.namespace.state import State
from dwd.ports import RegionCalls
from dwd.services.metadata.snapshots import Snapshots
from dwd.services.regions.agreeing import RECALLED_S_MAX
from dwd.services.regions.inheriting import Heir
from dwd.services.regions.promised_bytes import may_be_elsewhere
from dwd.services.regions.region_descending import ask
from dwd.services.regions.regions import Regions
from dwd.wire.region_messages import AskLeaves, CloseRealm, Leaves, RealmClosed

_log = logging.getLogger("dwd")
_ANSWER_S_MAX: Final = 5.0
_AGAIN_S: Final = 0.5
_COMES_S_MAX: Final = 60.0  # refuse: we are too far behind to take over without a pause that users notice
_MIXED: Final = (
    "the tree may be a mixture of two moments: files may be old or new, bytes that had not come cannot be read, and "
    f"what has no name is at its top as `{mixtures.NAMELESS}N`. Every other region copies all its files of it "
    "to `unshipped` of its data folder, and then fetches these"
)


@attrs.define(eq=False)
class Promotion:
    """`put`: log a command, durably; a refusal is explained."""

    regions: Regions
    calls: RegionCalls
    snapshots: Snapshots
    put: Callable[[PutRealm | TakeMixture], Awaitable[None]]
    force: bool
    dry_run: bool
    _moments: dict[RegionId, Moment | DwError] = attrs.field(factory=dict, init=False)  # each is asked once

    @property
    def _state(self) -> State:
        return self.regions.metadata.state

    async def run(self, wanted: Sequence[RealmRecord]) -> str:
        """Returns what whoever asked should know. Raises as RealmSettings.promote()."""
        mixed = [one for one in wanted if is_mixture(self._state, one)]
        if not self.force:
            await self._check_safe(wanted, mixed)
        warnings = [await self._take_mixtures(mixed)] if mixed else []
        rest = sorted((one for one in wanted if one not in mixed), key=lambda one: one.level < GeoLevel.QUORUM)
        warnings += [await self._take_over(one) for one in rest]  # what may be refused comes before any is taken
        if missing.files_after(self._state, InodeNumber(0), 1):
            warnings.append("some bytes of files have not come here, and cannot be read: `dwd fsck` names the files")
        return "; ".join(dict.fromkeys(filter(None, warnings)))

    async def _check_safe(self, wanted: Sequence[RealmRecord], mixed: Sequence[RealmRecord]) -> None:
        if any(one.voters for one in wanted):
            raise RegionRefused(
                "most regions decide who is its home: `dwd geo failover PATH off` there ends that. If most of them are "
                "lost for good, --force takes it over without them"
            )
        if mixed:
            raise RegionRefused(
                f"what is here of region {self._name(mixed[0].home)} is a mixture until a whole sync of it has ended: "
                f"wait, or promote another region. If that sync cannot end, --force takes over all the same; {_MIXED}"
            )
        if any([await may_be_elsewhere(self._state, one) for one in wanted]):
            raise RegionRefused(
                "bytes that may have been acknowledged are missing here (`dwd fsck` names the files): wait, or promote "
                "a region that has them. --force takes over without them, and the others may lose theirs"
            )

    async def _take_mixtures(self, mixed: Sequence[RealmRecord]) -> str:
        mixtures.check(self._state, mixed)
        homes = {one.home for one in mixed if not self._unfollowed(one.home)}
        for realm in mixed:
            there = await self._moment(realm.home) if realm.home in homes else None
            if isinstance(there, Moment) and realm.id in there.realms:
                raise RegionRefused(
                    f"region {self._name(realm.home)}, its home, answers: wait until the whole sync of it has ended. "
                    "If that cannot end, `dwd region pause` it first, and `dwd region resume` it afterwards"
                )
        if self.dry_run:
            return _MIXED
        async with AsyncExitStack() as stack:
            for home in homes:  # no sync of it is to put rows meanwhile, whichever node leads
                stack.push_async_callback(self._resume, home)
                await self.regions.stand(str(home), RegionStanding.PAUSED)
            await self.put(mixtures.opening(mixed))
            for command in await self.snapshots.ask(lambda state, beat: mixtures.commands(state, mixed, beat)):
                await self.put(command)
        _log.warning("this region has taken over realms %s by force: %s", [one.id for one in mixed], _MIXED)
        return _MIXED

    async def _resume(self, home: RegionId) -> None:
        """Also when the command is interrupted: a home that is paused would never hear that it is none."""
        with trio.move_on_after(_ANSWER_S_MAX, shield=True):
            if self._unfollowed(home) == "paused":
                await self.regions.stand(str(home), RegionStanding.ACTIVE)

    async def _take_over(self, realm: RealmRecord) -> str:
        try:
            upto = await self._close(realm)
        except Overloaded:
            raise
        except DwError as failure:
            warning = (
                f"region {self._name(realm.home)}, its home, was not asked: {failure}. What it had not shipped is kept "
                "there, in `unshipped` of its data folder, when it is back"
            )
            had = await self._inherit(realm)
            if not (self.force or realm.merges):
                warning += await self._check_foremost(realm, had)
            self._check_open(realm)
        else:
            await self._until_here(realm.home, upto)
            warning = ""
        if not self.dry_run:
            if warning:
                _log.warning("this region takes over realm %d: %s", realm.id, warning)
            now = region_rows.realms(self._state)[realm.id]
            await self.put(replace(shown(now), home=self.regions.me, epoch=now.epoch + 1, closed=False, voters=()))
        return warning

    def _check_open(self, before: RealmRecord) -> None:
        """Raises RegionRefused: a home that cannot be asked may have said more of its shape than we know (ADR 37)."""
        if region_rows.realms(self._state)[before.id].closed and not self.force:
            raise RegionRefused(
                f"region {self._name(before.home)}, its home, has closed it, to hand it over or to give it another "
                "shape, and cannot be asked: wait for it. If it is lost, --force takes over all the same"
            )

    async def _close(self, realm: RealmRecord) -> LogIndex:
        """Returns what has to be here of its home. Raises DwError: that cannot be asked, or is its home no more."""
        if standing := self._unfollowed(realm.home):  # its last changes would never come: nobody could write
            raise RegionRefused(f"it is {standing} here")
        if not self.dry_run:
            return await self._ask_to_close(realm)
        there = await self._moment(realm.home)
        if isinstance(there, Moment) and realm.id not in there.realms:
            raise RegionRefused(f"region {realm.home} is not the home of realm {realm.id}")
        if not isinstance(there, Moment | NothingToDo):  # which says that it is being synced itself
            raise there
        return LogIndex(0)

    async def _ask_to_close(self, realm: RealmRecord) -> LogIndex:
        """Again while its home is busy: a mount there that caches alone takes seconds to give that up."""
        request, deadline = CloseRealm(realm.id, realm.epoch), trio.current_time() + RECALLED_S_MAX
        while True:
            try:
                return (await ask(self.calls, realm.home, request, RealmClosed, _ANSWER_S_MAX)).upto
            except Overloaded as refusal:
                if trio.current_time() < deadline:
                    await trio.sleep(_AGAIN_S)
                elif is_leased(realm):
                    raise
                elif self.force:
                    raise Unreachable(f"it stays busy ({refusal})") from refusal
                else:
                    raise Overloaded(f"{refusal}. If that does not end, --force takes over without it") from refusal

    async def _moment(self, region: RegionId) -> Moment | DwError:
        """Where another region stands, or why it does not say."""
        if region not in self._moments:
            try:
                answer = await ask(self.calls, region, AskLeaves((), ()), Leaves, _ANSWER_S_MAX)
            except DwError as failure:
                self._moments[region] = failure
            else:
                self._moments[region] = answer.look.moment
        return self._moments[region]

    async def _inherit(self, realm: RealmRecord) -> LogIndex:
        """What was acknowledged by the word of a witness may be nowhere else. Says how far we have its home then."""
        state = self._state
        if any(one.home == realm.home and one.level >= GeoLevel.QUORUM for one in region_rows.realms(state).values()):
            heir = Heir(self.regions.metadata, self.calls, realm.home)
            others = [one.id for one in region_rows.regions(state)]
            if self.dry_run:
                return await heir.would_reach(others)
            await heir.inherit(others, passing=True)
        return dict(taking_over.seen(state)).get(realm.home, LogIndex(0))

    async def _check_foremost(self, realm: RealmRecord, had: LogIndex) -> str:
        """What was acknowledged is in most regions, not in each; at level Strong not in one that was paused.

        The level may have been raised by a change that we lack, so others are asked at any. Returns what is to be known
        of them. Raises RegionRefused: one has taken over, or has more of that home and that was promised.
        """
        is_promised, home, told = realm.level >= GeoLevel.QUORUM, self._name(realm.home), ""
        two = {realm.home, self.regions.me}
        for other in [one for one in region_rows.regions(self._state) if one.has_data and one.id not in two]:
            there = await self._moment(other.id)
            if isinstance(there, DwError):
                unasked = f"; region {other.name} may have acknowledged changes that are not here: {there}"
                told += unasked if is_promised else ""
            elif realm.id in there.realms and other.id != realm.former:
                raise RegionRefused(
                    f"region {other.name} has taken it over already: ask again when `dwd geo ls` says so here. With "
                    "--force one of the two loses, and its changes end in `unshipped`"
                )
            elif dict(there.position).get(realm.home, 0) > had:
                if is_promised:
                    raise RegionRefused(
                        f"region {other.name} has changes of {home} that have not come here, and may have been "
                        "acknowledged: promote that one. --force takes over without them"
                    )
                told += f"; region {other.name} has more of {home}, and keeps what that changed in its `unshipped`"
        return told

    def _unfollowed(self, home: RegionId) -> str:
        """Why nothing is taken from it; empty: it is."""
        record = region_rows.find_region(self._state, home)
        return "" if record is None or record.standing is RegionStanding.ACTIVE else record.standing.name.lower()

    async def _until_here(self, home: RegionId, upto: LogIndex) -> None:
        with trio.move_on_after(_COMES_S_MAX):
            while True:
                record = region_rows.find_region(self._state, home)
                if record is not None and record.applied >= upto:
                    return
                await trio.sleep(0.02)
        raise Overloaded(f"what region {self._name(home)} has shipped is not here in {_COMES_S_MAX:.0f} s: ask later")

    def _name(self, region: RegionId) -> str:
        found = region_rows.find_region(self._state, region)
        return str(region) if found is None else found.name
