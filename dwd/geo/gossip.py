"""Gossip between regions about membership, node addresses and certificate authorities.

A region is trusted about itself. About other regions, only additions and removals are accepted, and those spread to all
regions. Pausing a region is a local decision and is not gossiped. The leader sends gossip, and any node receives it.
"""

import errno
import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from dwd.geo.core.lag import LinkProbes
from dwd.geo.regions import Regions, admin_state_command, gossip_record
from dwd.model.cluster_version import CLOCK_ERAS, COMBINED_FEATURES
from dwd.model.errors import (
    BadRequest,
    NamespaceRefusal,
    NotAMember,
    NotTrusted,
    ProtocolMismatch,
    RegionNotTrusted,
    Unreachable,
)
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.outages import REGION_PAUSED
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import hybrid_clock, stable_cut
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, PutRegion
from dwd.storage.metadata.cas_retry import change_record
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import AskRegions, KnownRegions

_log = logging.getLogger("dwd.geo")
_PERIOD_S: Final = 15.0
_REPLY_TIMEOUT_S: Final = 5.0


class RegionGossip:
    """The gossip service. It runs on every node, but only the leader sends."""

    def __init__(
        self,
        regions: Regions,
        calls: RegionCalls,
        on_round: Callable[[], Awaitable[None]],
        on_reply: Callable[[RegionId], Awaitable[None]],
    ) -> None:
        """Initialize the service.

        The leader calls `on_round` each round, and `on_reply` for each region that replies.
        """
        self._on_round = on_round
        self._on_reply = on_reply
        self._regions = regions
        self._calls = calls
        self._changed = Wakeup()
        self._acked_authorities: dict[RegionId, bytes] = {}  # our CA certificates, as each region knows them
        self._versions: dict[RegionId, int] = {}
        self.probes: defaultdict[RegionId, LinkProbes] = defaultdict(LinkProbes)

    @property
    def _peers(self) -> Sequence[RegionRecord]:
        return region_rows.peers(self._regions.metadata.state)

    def changed(self) -> None:
        """Trigger a gossip round."""
        self._changed.set()

    def authorize_caller(self, volume: VolumeId) -> RegionId:
        """Return the region that has this volume. Raises NotTrusted if unknown, NotAMember if removed or paused."""
        regions = region_rows.regions(self._regions.metadata.state)
        found = next((region for region in regions if region.volume == volume), None)
        if found is None:
            raise NotTrusted("that volume does not belong to any region of this group")
        if not found.is_present:
            raise NotAMember(f"region {found.name} was removed from this group")
        if found.admin_state is RegionAdminState.PAUSED:
            raise NotAMember(f"region {found.name} {REGION_PAUSED}: run `dwd region resume` to continue")
        return found.id

    async def run(self) -> None:
        """Send gossip periodically, for as long as this node is the leader."""
        await run_loop("geo-gossip", self._round)

    async def _round(self) -> None:
        if self._regions.me:
            with Attempt("geo-gossip-update"):
                await self._regions.update_own_record()
                await self._on_round()
            async with trio.open_nursery() as nursery:
                for region in self._peers:
                    nursery.start_soon(self._exchange, region.id)
        await self._changed.wait(_PERIOD_S if self._regions.me else math.inf)

    def _records(self) -> tuple[PutRegion, ...]:
        return tuple(map(gossip_record, region_rows.regions(self._regions.metadata.state)))

    async def _exchange(self, region: RegionId) -> None:
        with Attempt("geo-gossip-send", subject=f"region {region}"):
            reply = await self._probe(region)
            if not isinstance(reply, KnownRegions):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
            self.probes[region].used = reply.used
            self._acked_authorities[region] = next(
                (region.ca_certificates for region in reply.regions if region.id == self._regions.me), b""
            )
            await self._merge_records(region, reply.regions)
            await self._record_version(region, reply.version)
            await self._advance_era(reply.era)
            await self._on_reply(region)

    async def _advance_era(self, reported: int) -> None:
        """Adopt another region's era, or begin a new one if the wall clock was corrected and all regions can follow."""
        metadata = self._regions.metadata
        if metadata.state.version < CLOCK_ERAS:
            return
        current, wanted = hybrid_clock.current_era(metadata.state), reported
        if current or all(self._versions.get(peer.id, 0) >= CLOCK_ERAS for peer in self._peers):
            wanted = max(wanted, hybrid_clock.next_era(metadata.state, self._regions.clock.now_ns()))
        if current < wanted <= hybrid_clock.ERA_MAX:
            _log.warning("a region's clock went back by more than a minute: changes are now stamped in era %d", wanted)
            await metadata.perform(hybrid_clock.begin_era(wanted))

    async def _record_version(self, region: RegionId, version: int) -> None:
        metadata, self._versions[region] = self._regions.metadata, version
        if not group_version.is_current(metadata.state):
            versions = [metadata.state.version, *(self._versions.get(peer.id, 0) for peer in self._peers)]
            if min(versions) >= COMBINED_FEATURES:
                await metadata.perform(group_version.RECORD)
        elif version < COMBINED_FEATURES and self._regions.me:
            raise ProtocolMismatch(f"region {region} joined during an upgrade; run `dwd upgrade finalize` there")

    async def _probe(self, region: RegionId) -> PeerReply:
        sent_at = trio.current_time()
        try:
            reply, _ = await self._calls.request(region, AskRegions(self._records()), _REPLY_TIMEOUT_S)
        except Unreachable:
            self.probes[region].note(None)
            raise
        except RegionNotTrusted:
            self.probes[region].is_refused_by_peer = True
            raise
        self.probes[region].note(trio.current_time() - sent_at)
        return reply

    async def handle_request(self, sender: RegionId, request: AskRegions) -> KnownRegions:
        """Merge another region's gossip, and reply with this region's view."""
        self.probes[sender].called()
        self.probes[sender].coming = request.coming or self.probes[sender].coming
        await self._merge_records(sender, request.regions)
        metadata = self._regions.metadata
        if request.awaits_cut and stable_cut.should_confirm(metadata.state):
            await metadata.perform(Confirm())
        regions = () if request.coming else self._records()  # omit certificates from once-a-second progress replies
        state = metadata.state
        return KnownRegions(
            regions, state.volume.used, stable_cut.turn(state), state.version, hybrid_clock.current_era(state)
        )

    def unaware(self) -> Sequence[str]:
        """Return the regions that do not know all current CAs of this region, and trigger gossip to them."""
        ours = self._regions.listening.authorities
        found = [region.name for region in self._peers if self._acked_authorities.get(region.id) != ours]
        if found:
            self.changed()
        return found

    async def _merge_records(self, sender: RegionId, regions: Sequence[PutRegion]) -> None:
        for region in regions:
            if region.id == self._regions.me:
                continue
            try:
                await change_record(self._regions.metadata, partial(self._update_command, sender, region))
            except NamespaceRefusal as refusal:
                if refusal.number not in {errno.EEXIST, errno.EINVAL}:
                    raise
                _log.warning(
                    "region %d sent an invalid record for region %d (%s): %s", sender, region.id, region.name, refusal
                )

    def _update_command(self, sender: RegionId, received: PutRegion) -> PutRegion | None:
        """Return the command that records a gossiped update, or None if it has nothing new and trusted."""
        known = region_rows.find_region(self._regions.metadata.state, received.id)
        if known is None:
            fields = (
                received.name,
                received.addresses,
                received.volume,
                received.ca_certificates,
                received.admin_state,
                received.witness,
            )
            return PutRegion(received.id, *fields, LogIndex(0))
        if not known.is_present or (known.volume and known.volume != received.volume):
            return None
        if received.admin_state is RegionAdminState.REMOVED:
            return admin_state_command(known, RegionAdminState.REMOVED)
        own_fields = (received.name, received.addresses, received.volume, received.ca_certificates)
        if sender != received.id or own_fields == (known.name, known.addresses, known.volume, known.ca_certificates):
            return None
        return PutRegion(known.id, *own_fields, known.admin_state, known.witness, known.changed)
