"""Gossip between regions about membership, node addresses and certificate authorities.

A region is trusted about itself. About other regions, only additions and removals are accepted, and those spread to all
regions. Pausing a region is a local decision and is not gossiped. The leader sends gossip, and any node receives it.
"""

import errno
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from dwd.geo.core.lag import LinkProbes
from dwd.geo.regions import Regions, standing_so, told
from dwd.metadata.cas_retry import change_record
from dwd.model.errors import (
    BadRequest,
    DwError,
    NamespaceRefusal,
    NotAMember,
    NotTrusted,
    RegionNotTrusted,
    Unreachable,
)
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, PutRegion
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import AskRegions, KnownRegions

_log = logging.getLogger("dwd.geo")
_PERIOD_S: Final = 15.0
_ANSWER_S_MAX: Final = 5.0


class RegionGossip:
    """The gossip service. It runs on every node, but only the leader sends."""

    def __init__(
        self,
        regions: Regions,
        calls: RegionCalls,
        look: Callable[[], Awaitable[None]],
        visit: Callable[[RegionId], Awaitable[None]],
    ) -> None:
        """Initialize the service. The leader calls `look` each round, and `visit` for each region that replies."""
        self._look = look
        self._visit = visit
        self._regions = regions
        self._calls = calls
        self._changed = trio.Event()
        self._known_of_us: dict[RegionId, bytes] = {}  # our CA certificates, as each region knows them
        self.probes: defaultdict[RegionId, LinkProbes] = defaultdict(LinkProbes)

    @property
    def _others(self) -> Sequence[RegionRecord]:
        every = region_rows.regions(self._regions.metadata.state)
        return [one for one in every if one.is_present and one.id != self._regions.me]

    def changed(self) -> None:
        """Trigger a gossip round."""
        self._changed.set()

    def who_calls(self, volume: VolumeId) -> RegionId:
        """Return the region that has this volume. Raises NotTrusted if unknown, NotAMember if removed or paused."""
        every = region_rows.regions(self._regions.metadata.state)
        found = next((one for one in every if one.volume == volume), None)
        if found is None:
            raise NotTrusted("that volume does not belong to any region of this group")
        if not found.is_present:
            raise NotAMember(f"region {found.name} was removed from this group")
        if found.standing is RegionAdminState.PAUSED:
            raise NotAMember(f"region {found.name} is paused here: run `dwd region resume` to continue")
        return found.id

    async def run(self) -> None:
        """Send gossip periodically, for as long as this node is the leader."""
        while True:
            self._changed = trio.Event()
            if self._regions.me:
                with suppress(DwError):
                    await self._regions.say_of_us()
                    await self._look()
                async with trio.open_nursery() as nursery:
                    for one in self._others:
                        nursery.start_soon(self._tell, one.id)
            with trio.move_on_after(_PERIOD_S if self._regions.me else float("inf")):
                await self._changed.wait()

    def _all(self) -> tuple[PutRegion, ...]:
        return tuple(map(told, region_rows.regions(self._regions.metadata.state)))

    async def _tell(self, region: RegionId) -> None:
        with suppress(DwError):  # the replication client reports link errors
            reply = await self._probe(region)
            if not isinstance(reply, KnownRegions):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
            self.probes[region].used = reply.used
            self._known_of_us[region] = next(
                (one.authority for one in reply.regions if one.id == self._regions.me), b""
            )
            await self._learn(region, reply.regions)
            await self._visit(region)

    async def _probe(self, region: RegionId) -> PeerReply:
        asked = trio.current_time()
        try:
            reply, _ = await self._calls.ask(region, AskRegions(self._all()), _ANSWER_S_MAX)
        except Unreachable:
            self.probes[region].note(None)
            raise
        except RegionNotTrusted:
            self.probes[region].is_shut_out = True
            raise
        self.probes[region].note(trio.current_time() - asked)
        return reply

    async def answer(self, sender: RegionId, request: AskRegions) -> KnownRegions:
        """Merge another region's gossip, and reply with this region's view."""
        self.probes[sender].called()
        self.probes[sender].coming = request.coming or self.probes[sender].coming
        await self._learn(sender, request.regions)
        metadata = self._regions.metadata
        if request.awaits_cut and stable_cut.says_word(metadata.state):
            await metadata.perform(Confirm())
        regions = () if request.coming else self._all()  # omit certificates from once-a-second progress replies
        return KnownRegions(
            regions, metadata.state.volume.used, stable_cut.turn(metadata.state), metadata.state.version
        )

    def unaware(self) -> Sequence[str]:
        """Return the regions that do not know all current CAs of this region, and trigger gossip to them."""
        ours = self._regions.listening.authorities
        found = [one.name for one in self._others if self._known_of_us.get(one.id) != ours]
        if found:
            self.changed()
        return found

    async def _learn(self, sender: RegionId, regions: Sequence[PutRegion]) -> None:
        for one in regions:
            if one.id == self._regions.me:
                continue
            try:
                await change_record(self._regions.metadata, partial(self._lesson, sender, one))
            except NamespaceRefusal as refusal:
                if refusal.number not in {errno.EEXIST, errno.EINVAL}:
                    raise
                _log.warning(
                    "region %d sent an invalid record for region %d (%s): %s", sender, one.id, one.name, refusal
                )

    def _lesson(self, sender: RegionId, said: PutRegion) -> PutRegion | None:
        """Return the command that records a gossiped update, or None if it has nothing new and trusted."""
        known = region_rows.find_region(self._regions.metadata.state, said.id)
        if known is None:
            about = (said.name, said.addresses, said.volume, said.authority, said.standing, said.witness)
            return PutRegion(said.id, *about, LogIndex(0))
        if not known.is_present or (known.volume and known.volume != said.volume):
            return None
        if said.standing is RegionAdminState.REMOVED:
            return standing_so(known, RegionAdminState.REMOVED)
        about_it = (said.name, said.addresses, said.volume, said.authority)
        if sender != said.id or about_it == (known.name, known.addresses, known.volume, known.authority):
            return None
        return PutRegion(known.id, *about_it, known.standing, known.witness, known.changed)
