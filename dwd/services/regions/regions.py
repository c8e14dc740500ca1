"""How a group of regions is made and grows: tokens, regions that join with them, and what is said of each.

Rules: what another region sent is checked before it is logged. A token lets one region in, once: the state keeps a hash
of it, and who used it. A region that lost the answer asks again with the same token, and is the same region.
"""

import errno
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import attrs
import trio
from blake3 import blake3

from dwd.codec.join_token import SECRET_BYTES, JoinToken, TokenKind, decode_token, encode_token, token_hash
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster import check_node_name, parse_address
from dwd.model.errors import (
    BadConfig,
    BadRequest,
    BadToken,
    NamespaceRefusal,
    NameTaken,
    NothingToDo,
    Overloaded,
    Refusal,
    RegionRefused,
    UnknownRegion,
    VolumeMismatch,
)
from dwd.model.ids import ROOT, LogIndex, VolumeId
from dwd.model.region import FOUNDER, REGIONS_MAX, RegionId, RegionStanding
from dwd.model.schedule import minute_of
from dwd.model.units import MIB, NS_PER_S
from dwd.namespace import region_rows
from dwd.namespace.realms import shown
from dwd.namespace.records import RegionRecord
from dwd.namespace.region_commands import EnterRegions, FoundRegions, LimitRegion, PutRegion, SpendToken
from dwd.namespace.regions import next_region
from dwd.namespace.reshaping import for_joiner
from dwd.namespace.state import State
from dwd.ports import WallClock
from dwd.services.cluster.cluster import TOKEN_S_MAX, make_token
from dwd.services.cluster.cluster_ports import Listening
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.record_changing import change_record
from dwd.services.regions.region_pacing import RATE_MIN
from dwd.wire.region_messages import JoinRegion, RegionAccepted
from dwd.wire.reports_cluster import TokenReport
from dwd.wire.reports_regions import RegionReport, StandingName

ADDRESSES_MAX: Final = 8  # of a region: any of its nodes may be asked
_GROUP_BYTES: Final = 16
_SAID_S_MAX: Final = 2.0  # a mount that caches alone says a moment later what it has removed
_REAPED_S_MAX: Final = 10.0  # refuse: what was removed is still there, and nothing of it has gone for so long
_LOOK_S: Final = 0.05
_LIMIT_MIB_S_MAX: Final = 100_000.0
_STANDINGS: Final[dict[RegionStanding, StandingName]] = {
    RegionStanding.ACTIVE: "active",
    RegionStanding.PAUSED: "paused",
    RegionStanding.REMOVED: "removed",
}
_UNSAID: Final = "default"  # the region of a node of which nobody has said one


@attrs.define(eq=False)
class Regions:
    """On every node; what it changes goes through the log."""

    identity: VolumeIdentity
    metadata: Metadata
    clock: WallClock
    listening: Listening
    share: Callable[[], Awaitable[None]]  # no mount of this node caches alone any more
    ask_to_enter: Callable[[JoinToken, JoinRegion], Awaitable[RegionAccepted]]

    @property
    def me(self) -> RegionId:
        """Which region this is; 0: none."""
        return self.metadata.state.volume.region

    # ---- tokens ----

    async def create_token(self, listen: str, expires_s: float) -> TokenReport:
        """Let one more region join; a volume that has no regions becomes the first of a group.

        Raises:
            BadConfig, DataBusy: it cannot listen there; or the time is none.
            Overloaded: too many tokens wait to be used, or there are as many regions as there can be.
        """
        if not 0 < expires_s <= TOKEN_S_MAX:
            raise BadConfig(f"a token is good for 1 to {TOKEN_S_MAX} seconds, not {expires_s:g}")
        began = self.listening.address is None
        address = await self.listen(listen)
        await self._found()
        if next_region(self.metadata.state) > REGIONS_MAX:
            raise Overloaded(f"a group has {REGIONS_MAX} regions at most, and those that were removed count")
        try:
            secret, expires = await make_token(self.metadata, self.clock, TokenKind.REGION, expires_s)
        except NamespaceRefusal as refusal:
            raise Overloaded("no token can be made now: too many wait, or the authority is being changed") from refusal
        await self.metadata.barrier()
        authority = self.listening.issuer.fingerprint
        token = JoinToken(self.identity.volume, authority, secret, self.addresses(address))
        text = encode_token(token, TokenKind.REGION)
        return TokenReport(token=text, expires=expires // NS_PER_S, address=address, began_to_listen=began)

    async def listen(self, listen: str) -> str:
        """Have this node listen, if it does not yet; returns its address."""
        if listen:
            parse_address(listen)
        now = self.listening.address
        if now is None:
            return await self.listening.begin(listen or None)
        if listen and listen != now:
            raise BadConfig(f"this node is at {now} already; others know it there")
        return now

    async def _found(self) -> None:
        if self.me:
            return
        try:
            await self.metadata.perform(
                FoundRegions(secrets.token_bytes(_GROUP_BYTES), self.name or f"region-{FOUNDER}")
            )
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EEXIST:  # another node was quicker
                raise
        await self.say_of_us()

    @property
    def name(self) -> str:
        """What this region was called when its nodes were made, by the first that said it; empty: nothing."""
        said = (one.region for one in self.metadata.state.nodes() if one.is_present and one.region != _UNSAID)
        return next(said, "")

    def addresses(self, first: str = "") -> tuple[str, ...]:
        """Where nodes of this region listen."""
        nodes = [one.address for one in self.metadata.state.nodes() if one.is_present and not one.witness]
        return tuple(dict.fromkeys(one for one in (first, *nodes) if one))[:ADDRESSES_MAX]

    async def say_of_us(self) -> None:
        """Have our own record say where we are, and which authority is ours."""
        await change_record(self.metadata, self._own_record)

    def _own_record(self) -> PutRegion | None:
        known = region_rows.find_region(self.metadata.state, self.me)
        if known is None or self.listening.address is None:
            return None
        about = (self.addresses(), self.identity.volume, self.listening.authorities)
        if about == (known.addresses, known.volume, known.authority):
            return None
        return PutRegion(known.id, known.name, *about, known.standing, known.witness, known.changed)

    # ---- another region joins us ----

    async def admit(self, request: JoinRegion) -> RegionAccepted:
        """Take a region in.

        Raises:
            BadToken, NameTaken, BadConfig, BadRequest, RegionRefused, VolumeMismatch, Overloaded: it may not join.
        """
        _check_joiner(request)
        if request.volume == self.identity.volume:
            raise VolumeMismatch("this is that volume, or a copy of it: a region begins with a volume of its own")
        await self._spend(request)
        await change_record(self.metadata, lambda: self._admission(request))
        await self.metadata.barrier()
        record = self._of_volume(request.volume)
        if record is None:
            raise Overloaded("it was taken out again: ask again")
        state = self.metadata.state
        realms = tuple(map(shown if record.witness else for_joiner, region_rows.realms(state).values()))
        every = tuple(map(told, region_rows.regions(state)))
        return RegionAccepted(record.id, state.volume.group, state.volume.seed, every, realms)

    async def _spend(self, request: JoinRegion) -> None:
        hashed = token_hash(request.secret, TokenKind.REGION)
        if self.metadata.state.find_token(hashed) is None:
            await self.metadata.refresh()  # it may have been made elsewhere a moment ago
        if self.metadata.state.find_token(hashed) is None:  # no guess gets into the log
            raise BadToken("this group has no such token: it was never made here, or has expired")
        user = blake3(request.volume + request.authority).digest()
        try:
            await self.metadata.perform(SpendToken(hashed, user))
        except NamespaceRefusal as refusal:
            used = refusal.number == errno.EALREADY
            reason = "the token was used before: each lets one region in" if used else "the token has expired"
            raise BadToken(f"{reason}; make a new one with `dwd region token create`") from refusal

    def _of_volume(self, volume: VolumeId) -> RegionRecord | None:
        every = region_rows.regions(self.metadata.state)
        return next((one for one in every if one.volume == volume), None)

    def _admission(self, request: JoinRegion) -> PutRegion | None:
        state, known = self.metadata.state, self._of_volume(request.volume)
        if known is not None and not known.is_present:
            raise RegionRefused(f"that volume was region {known.id}, and was removed: begin with an empty one")
        if known is not None:
            return None
        number = next_region(state)
        if number > REGIONS_MAX:
            raise Overloaded(f"the group has had {REGIONS_MAX} regions, and can have no more")
        name = request.name or f"region-{number}"
        if any(one.name == name and one.is_present for one in region_rows.regions(state)):
            raise NameTaken(f"another region of this group is called {name!r}: `dwd init --region` names one")
        about = (request.addresses, request.volume, request.authority, RegionStanding.ACTIVE)
        return PutRegion(number, name, *about, request.witness, LogIndex(0))

    # ---- we join others ----

    async def enter(self, text: str, listen: str, *, witness: bool = False) -> RegionReport:
        """Become a region of the group that made a token; a witness votes, and has no data.

        Raises:
            BadToken, NotTrusted, Unreachable: the token's, or whoever answers at its addresses.
            NothingToDo: this is a region of that group already.
            RegionRefused: this volume is a region of another group, or has files.
        """
        token = decode_token(text, TokenKind.REGION)
        self._check_free(token)
        await self._until_empty()
        await self.listen(listen)
        own = (self.identity.volume, self.name, self.addresses(self.listening.address or ""))
        await self.share()
        await self._until_empty()  # by now every mount has said what it did
        accepted = await self.ask_to_enter(token, JoinRegion(token.secret, *own, self.listening.authorities, witness))
        await self._enter(accepted)
        await self.metadata.barrier()
        return self.report(accepted.region)

    def _check_free(self, token: JoinToken) -> None:
        if token.volume == self.identity.volume:
            raise BadToken("this region made that token: use it in the one that is to join")
        if self.me and self._of_volume(token.volume) is not None:
            raise NothingToDo(
                "this region and the one that made the token are in one group already, as far as is known here; if it "
                "was removed there, it joins again only with a new, empty volume"
            )
        if self.me:
            raise RegionRefused("this volume is a region of another group: only one that is in none can join")

    async def _until_empty(self) -> None:
        """Wait for what was removed lately to be gone. Raises RegionRefused: there is more, or somebody has it open."""
        state = self.metadata.state
        if not await _comes(lambda: not state.inode(ROOT).size, _SAID_S_MAX):
            raise RegionRefused(
                f"this volume has {state.volume.inodes - 1} files and directories of its own, and the group's would "
                "take their place: move them away first, or make the token here and join with the other one"
            )
        while (left := state.volume.inodes) > 1:
            if not await _comes(partial(_has_fewer, state, left), _REAPED_S_MAX):
                raise RegionRefused(f"{left - 1} removed files are still open on a mount: close them, and ask again")

    async def _enter(self, accepted: RegionAccepted) -> None:
        about = (accepted.group, accepted.region, accepted.seed, accepted.regions, accepted.realms)
        try:
            await self.metadata.perform(EnterRegions(*about))
        except NamespaceRefusal as refusal:
            if refusal.number == errno.ENOTEMPTY:
                raise RegionRefused(
                    "files were made here meanwhile: remove them, and use the same token again"
                ) from refusal
            if refusal.number != errno.EEXIST or self.metadata.state.volume.group != accepted.group:
                raise

    # ---- what an operator says of one ----

    def check_has_data(self, region: RegionId) -> None:
        """Raises RegionRefused: it is a witness."""
        found = region_rows.find_region(self.metadata.state, region)
        if found is not None and found.witness:
            raise RegionRefused(f"region {found.name} is a witness: it votes, and has no data")

    def find(self, name: str) -> RegionRecord:
        """A region by name or id. Raises UnknownRegion."""
        every = [one for one in region_rows.regions(self.metadata.state) if one.is_present]
        found = next((one for one in every if name in {one.name, str(one.id)}), None)
        if found is None:
            names = ", ".join(one.name for one in every) or "none"
            raise UnknownRegion(f"there is no region {name!r}; there are: {names}")
        return found

    def other(self, name: str) -> RegionRecord:
        """One that is not this one. Raises UnknownRegion, Refusal."""
        found = self.find(name)
        if found.id == self.me:
            raise Refusal(f"region {found.name} is this one: say that in another region")
        return found

    async def stand(self, name: str, standing: RegionStanding, *, dry_run: bool = False) -> RegionReport:
        """Have a region stand otherwise, as far as this one is concerned. Raises Refusal."""
        found = self.other(name)
        if found.standing is standing:
            raise NothingToDo(f"region {found.name} is {standing.name.lower()} already")
        if not dry_run:
            await change_record(self.metadata, lambda: standing_so(self.other(str(found.id)), standing))
            await self.metadata.barrier()
        return self.report(found.id)

    async def limit(self, name: str, mib_s: float, begins: str, ends: str) -> None:
        """Have bytes go no faster to and from a region, from one time of the day to another. Raises Refusal."""
        found = self.other(name)
        rate = round(mib_s * MIB) if 0 <= mib_s <= _LIMIT_MIB_S_MAX else -1
        if rate and rate < RATE_MIN:
            raise Refusal(
                f"{mib_s:g} MiB a second: give {RATE_MIN / MIB:g} to {_LIMIT_MIB_S_MAX:g}, or 0 for no bound; "
                "`dwd region pause` stops all that goes to and from a region"
            )
        await self.metadata.perform(LimitRegion(found.id, rate, minute_of(begins), minute_of(ends)))
        await self.metadata.barrier()

    def report(self, region: RegionId) -> RegionReport:
        """How a region stands."""
        found = region_rows.find_region(self.metadata.state, region)
        if found is None:
            raise UnknownRegion(f"there is no region {region}")
        standing = _STANDINGS[found.standing]
        return RegionReport(id=found.id, name=found.name, standing=standing, addresses=found.addresses)


async def _comes(condition: Callable[[], bool], seconds: float) -> bool:
    """Whether something is so within a time."""
    with trio.move_on_after(seconds):
        while not condition():  # noqa: ASYNC110 - the state tells nobody
            await trio.sleep(_LOOK_S)
    return condition()


def _has_fewer(state: State, inodes: int) -> bool:
    return state.volume.inodes < inodes


def told(record: RegionRecord) -> PutRegion:
    """What others are told of a region; whether it is paused is each one's own affair."""
    standing = RegionStanding.ACTIVE if record.is_present else RegionStanding.REMOVED
    about = (record.addresses, record.volume, record.authority, standing)
    return PutRegion(record.id, record.name, *about, record.witness)


def standing_so(record: RegionRecord, standing: RegionStanding) -> PutRegion:
    """The command that has a region stand so, if nobody has changed its record since it was read."""
    about = (record.addresses, record.volume, record.authority, standing)
    return PutRegion(record.id, record.name, *about, record.witness, record.changed)


def _check_joiner(request: JoinRegion) -> None:
    if request.name:
        check_node_name(request.name)
    if not 0 < len(request.addresses) <= ADDRESSES_MAX:
        raise BadRequest(f"a region has 1 to {ADDRESSES_MAX} addresses")
    for address in request.addresses:
        if parse_address(address).is_anywhere:
            raise BadConfig(f"address {address!r}: other regions must be able to dial it")
    if len(request.secret) != SECRET_BYTES or len(request.volume) != len(VolumeId(bytes(16))):
        raise BadRequest("the token or the volume of who joins is cut")
