"""Region group membership: join tokens, admission, joining, and the admin state of each region.

Input from another region is validated before it is logged. A token admits one region, once; the state stores its hash
and its user. A region that lost the reply can retry with the same token and gets the same region id.
"""

import errno
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import attrs
import trio
from blake3 import blake3

from dwd.cluster.cluster import TOKEN_S_MAX, make_token
from dwd.cluster.ports import ClusterListener
from dwd.codec.join_token import SECRET_BYTES, JoinToken, TokenKind, decode_token, encode_token, token_hash
from dwd.codec.volume_identity import VolumeIdentity
from dwd.geo.profiles import ProfileGate
from dwd.geo.replication.bandwidth import RATE_MIN
from dwd.model.cluster import check_node_name, parse_address
from dwd.model.cluster_version import CLOCK_ERAS, COMBINED_FEATURES, DATA_PROTECTION, LEAVING_REGIONS, require
from dwd.model.combinations import Combination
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
from dwd.model.ids import ROOT, InodeNumber, LogIndex, VolumeId, inode_bucket
from dwd.model.region import REGIONS_MAX, RegionAdminState, RegionId
from dwd.model.schedule import minute_of
from dwd.model.units import MIB, NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.geo import hybrid_clock
from dwd.statemachine.geo.conflict_names import has_portable_names
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.reconfiguration import for_joiner
from dwd.statemachine.geo.regions import combined_features, founder_id, has_own_history, next_region
from dwd.statemachine.namespace import trash
from dwd.statemachine.schema import group_version, keys, region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import (
    CreateRegionGroup,
    JoinRegionGroup,
    LimitRegion,
    PutRegion,
    SpendToken,
)
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.cas_retry import change_record
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.cluster import TokenReport
from dwd.wire.admin.regions import RegionAdminStateName, RegionReport
from dwd.wire.region_messages import EncryptedJoinRegion, JoinRegion, Profiles, RegionAccepted

ADDRESSES_MAX: Final = 8  # per region; any of its nodes can serve requests
_GROUP_BYTES: Final = 16
_UNLINK_WAIT_S: Final = 2.0  # a mount with an exclusive lease reports its deletions with a delay
_REAP_WAIT_S: Final = 10.0  # refuse: removed files remain, and none has been deleted for this long
_POLL_S: Final = 0.05
_LIMIT_MIB_S_MAX: Final = 100_000.0
_ADMIN_STATE_NAMES: Final[dict[RegionAdminState, RegionAdminStateName]] = {
    RegionAdminState.ACTIVE: "active",
    RegionAdminState.PAUSED: "paused",
    RegionAdminState.REMOVED: "removed",
}
_DEFAULT_NAME: Final = "default"  # the region name of a node that was not given one


@attrs.define(eq=False)
class Regions:
    """The region membership service on each node. All changes go through the log."""

    identity: VolumeIdentity
    metadata: Metadata
    clock: WallClock
    listening: ClusterListener
    share: Callable[[], Awaitable[None]]  # recalls the exclusive lease of any mount on this node
    request_join: Callable[[JoinToken, JoinRegion], Awaitable[RegionAccepted]]
    profiles: ProfileGate
    redial: Callable[[RegionId], Awaitable[bool]]  # dials a region for some seconds, and returns whether it answers

    @property
    def me(self) -> RegionId:
        """The id of this region, or 0 if the volume is not a region."""
        return self.metadata.state.volume.region

    # ---- tokens ----

    async def create_token(self, listen: str, expires_s: float) -> TokenReport:
        """Create a token that lets one region join. A standalone volume stays standalone until the token is used.

        Raises:
            RegionRefused, UpgradeBlocked: the volume cannot have regions.
            BadConfig, DataBusy: the node cannot listen on that address, or the expiry time is invalid.
            Overloaded: there are too many unused tokens, or the group has the maximum number of regions.
        """
        if not 0 < expires_s <= TOKEN_S_MAX:
            raise BadConfig(f"a token must be valid for 1 to {TOKEN_S_MAX} seconds, not {expires_s:g}")
        state = self.metadata.state
        self._check_can_create_group()
        if next_region(state) > REGIONS_MAX:
            raise Overloaded(f"a group can have at most {REGIONS_MAX} regions, including removed ones")
        began = self.listening.address is None
        address = await self.listen(listen)
        if state.version < LEAVING_REGIONS and sum(node.is_present for node in state.nodes()) > 1:
            # the token may reach a node of an older release, which expects the group to exist
            await self._create_group()
            await self.update_own_record()
        try:
            secret, expires = await make_token(self.metadata, self.clock, TokenKind.REGION, expires_s)
        except NamespaceRefusal as refusal:
            raise Overloaded(
                "cannot create a token now: too many are unused, or the certificate authority is being rotated"
            ) from refusal
        await self.metadata.barrier()
        authority = self.listening.issuer.fingerprint
        token = JoinToken(self.identity.volume, authority, secret, self.addresses(address))
        text = encode_token(token, TokenKind.REGION)
        return TokenReport(token=text, expires=expires // NS_PER_S, address=address, began_to_listen=began)

    async def listen(self, listen: str) -> str:
        """Start listening for peers if this node is not doing so yet, and return its address."""
        if listen:
            parse_address(listen)
        current = self.listening.address
        if current is None:
            return await self.listening.begin(listen or None)
        if listen and listen != current:
            raise BadConfig(f"this node already listens on {current}, and its peers know it by that address")
        return current

    def _check_supports_regions(self) -> None:
        state = self.metadata.state
        if state.partitions.in_use:
            raise RegionRefused(Combination.PARTITIONS_REGIONS.message)
        if state.version < COMBINED_FEATURES and (features := combined_features(state)):
            raise RegionRefused(
                f"a volume with {features[0]} cannot have regions below cluster version {COMBINED_FEATURES}; run "
                "`dwd upgrade finalize` first"
            )

    def _check_can_create_group(self) -> None:
        if self.me:
            return
        self._check_supports_regions()
        state = self.metadata.state
        if state.volume.is_leaving_group:
            raise Overloaded("the volume is still removing the records of its former regions; try again later")
        if region_rows.is_former_region(state):
            require(state.version, LEAVING_REGIONS, "new regions of a detached volume")
            return
        last = state.store.last(*keys.table(b"I"))
        if inode_bucket(InodeNumber(max(state.volume.next_number, keys.number_of(last[0]) if last else 0))):
            raise RegionRefused(
                "this volume was restored from a backup of a volume with regions, and has inode numbers that new "
                "regions would reuse; copy its files to a new volume and add regions to that"
            )

    async def _create_group(self) -> None:
        if self.me:
            return
        try:
            await self.metadata.perform(CreateRegionGroup(secrets.token_bytes(_GROUP_BYTES), self._founder_name))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EEXIST:  # EEXIST: another node founded the group first
                self._check_can_create_group()
                raise

    @property
    def _founder_name(self) -> str:
        return self.name or f"region-{founder_id(self.metadata.state)}"

    @property
    def name(self) -> str:
        """The region name of the first node that was given one, or an empty string."""
        names = (
            node.region for node in self.metadata.state.nodes() if node.is_present and node.region != _DEFAULT_NAME
        )
        return next(names, "")

    def addresses(self, first: str = "") -> tuple[str, ...]:
        """Return the addresses of this region's nodes, starting with `first`."""
        nodes = [node.address for node in self.metadata.state.nodes() if node.is_present and not node.witness]
        return tuple(dict.fromkeys(address for address in (first, *nodes) if address))[:ADDRESSES_MAX]

    async def update_own_record(self) -> None:
        """Update this region's own record with its current addresses and CA certificates."""
        await change_record(self.metadata, self._own_record)

    def _own_record(self) -> PutRegion | None:
        known = region_rows.find_region(self.metadata.state, self.me)
        if known is None or self.listening.address is None:
            return None
        fields = (self.addresses(), self.identity.volume, self.listening.authorities)
        if fields == (known.addresses, known.volume, known.ca_certificates):
            return None
        return PutRegion(known.id, known.name, *fields, known.admin_state, known.witness, known.changed)

    # ---- admitting another region ----

    async def admit(self, request: JoinRegion) -> RegionAccepted:
        """Admit a region to the group. A standalone volume first becomes the primary of a new group.

        Raises:
            BadToken, NameTaken, BadConfig, BadRequest, RegionRefused, VolumeMismatch, Overloaded: it may not join.
        """
        _check_joiner(request)
        if request.volume == self.identity.volume:
            raise VolumeMismatch(
                "the joining volume is this volume or a copy of it: a new region needs a volume of its own"
            )
        state = self.metadata.state
        is_older = request.version < DATA_PROTECTION and not request.witness
        if is_older and any(has_portable_names(state, realm) for realm in region_rows.realms(state)):
            raise RegionRefused(
                f"the active-active directories of this group need cluster version {DATA_PROTECTION}: upgrade the "
                "joining region and run `dwd upgrade finalize` there"
            )
        await self._redeem_token(request)
        if not self.me:
            self._admission(request)  # so that a region that is refused does not leave a group behind
            if min(state.version, request.version) >= COMBINED_FEATURES:
                await self.metadata.perform(group_version.RECORD)
            await self._create_group()
        await self.update_own_record()
        await change_record(self.metadata, lambda: self._admission(request))
        await self.metadata.barrier()
        record = self._find_by_volume(request.volume)
        if record is None or not self.me:
            raise Overloaded("the region was removed while it was joining: try again")
        realms = tuple(map(shown if record.witness else for_joiner, region_rows.realms(state).values()))
        regions = tuple(map(gossip_record, region_rows.regions(state)))
        is_current = group_version.is_current(state)
        return RegionAccepted(
            record.id, state.volume.group, state.volume.seed, regions, realms, is_current, self.profiles.own().required
        )

    async def _redeem_token(self, request: JoinRegion) -> None:
        hashed = token_hash(request.secret, TokenKind.REGION)
        if self.metadata.state.find_token(hashed) is None:
            await self.metadata.refresh()  # another node may have just created it
        if self.metadata.state.find_token(hashed) is None:  # keep guesses out of the log
            raise BadToken("this group has no such token: it was not created here, or has expired")
        if isinstance(request, EncryptedJoinRegion) != (self.identity.key is not None):
            raise RegionRefused(Combination.MIXED_ENCRYPTION.message)
        self._check_version(request)
        if not self.me:
            await self.metadata.refresh()
            try:
                self._check_can_create_group()
            except RegionRefused as refusal:
                raise RegionRefused(f"the volume that created the token cannot admit a region: {refusal}") from refusal
        if min(self.metadata.state.version, request.version) >= COMBINED_FEATURES or self.profiles.own().required:
            await self.profiles.admit(request.profiles)
        user = blake3(request.volume + request.authority).digest()
        try:
            await self.metadata.perform(SpendToken(hashed, user))
        except NamespaceRefusal as refusal:
            used = refusal.number == errno.EALREADY
            reason = (
                "the token has already been used: each token admits one region" if used else "the token has expired"
            )
            raise BadToken(f"{reason}; create a new one with `dwd region token create`") from refusal

    def _check_version(self, request: JoinRegion) -> None:
        state = self.metadata.state
        is_required = group_version.is_recorded(state) or (not self.me and combined_features(state))
        needed = CLOCK_ERAS if hybrid_clock.current_era(state) else COMBINED_FEATURES
        if is_required and request.version < needed <= state.version:
            raise RegionRefused(
                f"this group needs cluster version {needed}: upgrade the joining region and run "
                "`dwd upgrade finalize` there"
            )

    def _find_by_volume(self, volume: VolumeId) -> RegionRecord | None:
        regions = region_rows.regions(self.metadata.state)
        return next((region for region in regions if region.volume == volume), None)

    def _admission(self, request: JoinRegion) -> PutRegion | None:
        state, known = self.metadata.state, self._find_by_volume(request.volume)
        if known is not None and not known.is_present:
            raise RegionRefused(f"that volume was region {known.id}, which has been removed: join with an empty volume")
        if known is not None:
            return None
        self._check_version(request)
        number = next_region(state)
        if number > REGIONS_MAX:
            raise Overloaded(f"the group has reached its limit of {REGIONS_MAX} regions, including removed ones")
        name = request.name or f"region-{number}"
        names = {region.name for region in region_rows.regions(state) if region.is_present} or {self._founder_name}
        if name in names:
            raise NameTaken(
                f"this group already has a region named {name!r}: choose another name with `dwd init --region`"
            )
        fields = (request.addresses, request.volume, request.authority, RegionAdminState.ACTIVE)
        return PutRegion(number, name, *fields, request.witness, LogIndex(0))

    # ---- joining a group ----

    async def enter(self, text: str, listen: str, *, witness: bool = False) -> RegionReport:
        """Join the group that issued a token. A witness region votes but stores no file data.

        Raises:
            BadToken, NotTrusted, Unreachable: the token is invalid, or its issuer is untrusted or unreachable.
            NothingToDo: this volume is already a region of that group.
            RegionRefused: this volume is a region of another group, or is not empty.
        """
        token = decode_token(text, TokenKind.REGION)
        self._check_can_join(token)
        self._check_supports_regions()
        await self._wait_until_empty()
        if has_own_history(self.metadata.state):
            raise RegionRefused(
                "this volume has snapshots, a quota or a sealed root, which joining would destroy: remove them and "
                "wait until `dwd snapshot ls` shows no reclaiming, or create the token here and join from the other "
                "volume"
            )
        await self.listen(listen)
        own = (self.identity.volume, self.name, self.addresses(self.listening.address or ""))
        await self.share()
        await self._wait_until_empty()  # all mounts have flushed their changes by now
        kind = JoinRegion if self.identity.key is None else EncryptedJoinRegion
        offered = Profiles() if self.identity.key is None else await self.profiles.offer()  # all require encryption
        request = kind(token.secret, *own, self.listening.authorities, witness, self.metadata.state.version, offered)
        accepted = await self.request_join(token, request)
        if "hipaa" in offered.required and not accepted.is_current:
            raise RegionRefused("a volume with the HIPAA profile cannot join a group of an earlier cluster version")
        await self.profiles.adopt(accepted.profiles)
        await self._log_join(accepted)
        if accepted.is_current:
            await self.metadata.perform(group_version.RECORD)
        await self.metadata.barrier()
        return self.report(accepted.region)

    def _check_can_join(self, token: JoinToken) -> None:
        if token.volume == self.identity.volume:
            raise BadToken("this region created that token: use it in the region that is to join")
        if self.me and self._find_by_volume(token.volume) is not None:
            raise NothingToDo(
                "according to local records, this region is already in the same group as the token's issuer; if "
                "it was removed from that group, it can rejoin only with a new, empty volume"
            )
        if self.me:
            raise RegionRefused("this volume is already a region of another group, so it cannot join")
        if region_rows.is_former_region(self.metadata.state) or self.metadata.state.volume.is_leaving_group:
            raise RegionRefused("this volume has been a region before: join with a new, empty volume")

    async def _wait_until_empty(self) -> None:
        """Wait for recently removed files to be deleted. Raises RegionRefused if files remain or are still open."""
        state = self.metadata.state
        if not await _poll_until(lambda: not state.inode(ROOT).size, _UNLINK_WAIT_S):
            raise RegionRefused(
                f"this volume has {state.volume.inodes - 1} files and directories of its own, which the group's "
                "would replace: move them elsewhere first, or create the token here and join from the other "
                "volume"
            )
        if any(trash.first_keys(state)):
            raise RegionRefused("this volume has files in its trash: run `dwd trash empty`, and try again")
        while (left := state.volume.inodes) > 1:
            if not await _poll_until(partial(_has_fewer, state, left), _REAP_WAIT_S):
                raise RegionRefused(f"{left - 1} removed files are still open on a mount: close them and try again")

    async def _log_join(self, accepted: RegionAccepted) -> None:
        fields = (accepted.group, accepted.region, accepted.seed, accepted.regions, accepted.realms)
        try:
            await self.metadata.perform(JoinRegionGroup(*fields))
        except NamespaceRefusal as refusal:
            if refusal.number == errno.ENOTEMPTY:
                raise RegionRefused(
                    "files were created here in the meantime: remove them, and use the same token again"
                ) from refusal
            if refusal.number != errno.EEXIST or self.metadata.state.volume.group != accepted.group:
                raise

    # ---- admin operations ----

    def check_has_data(self, region: RegionId) -> None:
        """Raise RegionRefused if the region is a witness."""
        found = region_rows.find_region(self.metadata.state, region)
        if found is not None and found.witness:
            raise RegionRefused(f"region {found.name} is a witness: it votes but stores no data")

    def find(self, name: str) -> RegionRecord:
        """Look up a region by name or id. Raises UnknownRegion."""
        regions = [region for region in region_rows.regions(self.metadata.state) if region.is_present]
        found = next((region for region in regions if name in {region.name, str(region.id)}), None)
        if found is None:
            names = ", ".join(region.name for region in regions) or "none"
            raise UnknownRegion(f"there is no region {name!r}; known regions: {names}")
        return found

    def other(self, name: str) -> RegionRecord:
        """Look up a remote region. Raises UnknownRegion, or Refusal if the name refers to this region."""
        found = self.find(name)
        if found.id == self.me:
            raise Refusal(f"region {found.name} is the local region: run the command in another region")
        return found

    async def set_admin_state(self, name: str, admin_state: RegionAdminState, *, dry_run: bool = False) -> RegionReport:
        """Set a remote region's admin state in this region's records. Raises Refusal."""
        found = self.other(name)
        if found.admin_state is admin_state:
            raise NothingToDo(f"region {found.name} is already {admin_state.name.lower()}")
        if not dry_run:
            await change_record(self.metadata, lambda: admin_state_command(self.other(str(found.id)), admin_state))
            await self.metadata.barrier()
        return self.report(found.id)

    async def limit(self, name: str, mib_s: float, begins: str, ends: str) -> None:
        """Limit the bandwidth to and from a region between two times of day. Raises Refusal."""
        found = self.other(name)
        rate = round(mib_s * MIB) if 0 <= mib_s <= _LIMIT_MIB_S_MAX else -1
        if rate and rate < RATE_MIN:
            raise Refusal(
                f"invalid limit of {mib_s:g} MiB/s: specify {RATE_MIN / MIB:g} to {_LIMIT_MIB_S_MAX:g}, or 0 for "
                "no limit; `dwd region pause` stops all traffic to and from a region"
            )
        await self.metadata.perform(LimitRegion(found.id, rate, minute_of(begins), minute_of(ends)))
        await self.metadata.barrier()

    def report(self, region: RegionId) -> RegionReport:
        """Return a region's name, admin state and addresses."""
        found = region_rows.find_region(self.metadata.state, region)
        if found is None:
            raise UnknownRegion(f"there is no region {region}")
        admin_state = _ADMIN_STATE_NAMES[found.admin_state]
        return RegionReport(id=found.id, name=found.name, standing=admin_state, addresses=found.addresses)


async def _poll_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll `condition` for up to `seconds`, and return whether it holds."""
    with trio.move_on_after(seconds):
        while not condition():  # noqa: ASYNC110  # the state has no change notification
            await trio.sleep(_POLL_S)
    return condition()


def _has_fewer(state: State, inodes: int) -> bool:
    return state.volume.inodes < inodes


def gossip_record(record: RegionRecord) -> PutRegion:
    """Return a region's record as it is gossiped. The paused state is local and is omitted."""
    admin_state = RegionAdminState.ACTIVE if record.is_present else RegionAdminState.REMOVED
    fields = (record.addresses, record.volume, record.ca_certificates, admin_state)
    return PutRegion(record.id, record.name, *fields, record.witness)


def admin_state_command(record: RegionRecord, admin_state: RegionAdminState) -> PutRegion:
    """Return the command that sets a region's admin state, provided that its record is unchanged."""
    fields = (record.addresses, record.volume, record.ca_certificates, admin_state)
    return PutRegion(record.id, record.name, *fields, record.witness, record.changed)


def _check_joiner(request: JoinRegion) -> None:
    if request.name:
        check_node_name(request.name)
    if not 0 < len(request.addresses) <= ADDRESSES_MAX:
        raise BadRequest(f"a region must have 1 to {ADDRESSES_MAX} addresses")
    for address in request.addresses:
        if parse_address(address).is_anywhere:
            raise BadConfig(f"address {address!r}: other regions must be able to connect to it")
    if len(request.secret) != SECRET_BYTES or len(request.volume) != len(VolumeId(bytes(16))):
        raise BadRequest("the joining region's token or volume id has the wrong length")
