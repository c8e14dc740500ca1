"""Compliance profiles across regions: no data goes to a region that lacks a profile that the sender requires.

Each region stores what the others last reported. The sender refuses a region that has not reported the profile, and a
region that disables one stops asking at once, so a report that is still on its way discloses nothing.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import Final, get_args

import msgspec
import trio

from dwd.model.errors import BadRequest, DwError, NotAMember, RegionRefused
from dwd.model.ids import LogIndex
from dwd.model.region import REGIONS_MAX, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health, metrics_node
from dwd.wire import region_messages as wire
from dwd.wire.admin.compliance import ProfileName
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading
from dwd.wire.peer_messages import PeerReply

NAMES: Final[tuple[ProfileName, ...]] = get_args(ProfileName)
_REQUIRED: Final = "required profiles"
_REPORTED: Final = "region profiles"
KINDS: Final = frozenset({keys.COMPLIANCE_PROFILES, _REQUIRED, _REPORTED})
_PERIOD_S: Final = 15.0
_RETRY_S: Final = 1.0
_REPLY_S_MAX: Final = 5.0
# Any other request returns names or file data, or makes its sender a primary. Users are checked where they are sent.
_WITHOUT_DATA: Final = frozenset(
    {
        *(wire.AskRegions, wire.AcknowledgeFeed, wire.RenewPrimaryLease, wire.AskSessions, wire.ConfirmRead),
        *(wire.ReportProfiles, wire.EnableProfile, wire.MergeUsers, wire.UpdateFailoverFence, wire.AskFailoverFence),
    }
)


class _Present(msgspec.Struct, frozen=True):
    """A document of which only the existence matters here."""


class ProfileGate:
    """The `RegionCalls` of one node, and the check of the calls that it receives."""

    def __init__(
        self,
        metadata: Metadata,
        calls: RegionCalls,
        applied: Callable[[], LogIndex],
        *,
        enable: Callable[[wire.EnableProfile], Awaitable[wire.ProfileProblems]],
    ) -> None:
        self._metadata, self._calls, self._applied = metadata, calls, applied
        self._enabled = Documents(metadata, keys.COMPLIANCE_PROFILES, _Present, len(NAMES))
        self._required = Documents(metadata, _REQUIRED, _Present, len(NAMES))
        self._reported = Documents(metadata, _REPORTED, wire.Profiles, 2 * REGIONS_MAX)  # by volume id
        self._obstacles: dict[RegionId, tuple[str, str]] = {}
        self._changed = Wakeup()
        self.enable: Final = enable  # enables a profile in this region

    def changed(self) -> None:
        """Note a change of the regions, or of a document of KINDS."""
        self._obstacles.clear()
        self._changed.set()

    def own(self) -> wire.Profiles:
        """Return this region's profiles. One that an earlier release enabled in a group is not required of others."""
        enabled, required = tuple(self._enabled.all()), {"hipaa", *self._required.all()}
        return wire.Profiles(self._applied(), enabled, tuple(name for name in enabled if name in required))

    async def require(self, names: Collection[str]) -> None:
        """Require profiles of the other regions whenever they are enabled here."""
        for name in names:
            await self._required.update(name, lambda _: _Present())

    def _of(self, region: RegionRecord) -> wire.Profiles:
        return self._reported.get(region.volume.hex()) or wire.Profiles()

    def lacking(self) -> Iterator[tuple[str, str]]:
        """Yield each remote region's name with each required profile that it has not reported."""
        for region in region_rows.peers(self._metadata.state):
            yield from ((region.name, name) for name in self.own().required if name not in self._of(region).enabled)

    # ---- enforcement ----

    def _obstacles_for(self, region: RegionId) -> tuple[str, str]:
        """Return why no data may go to a region, and why none may come from it."""
        if region not in self._obstacles:
            state = self._metadata.state
            local, remote = (region_rows.find_region(state, number) for number in (state.volume.region, region))
            ours, theirs = self.own(), wire.Profiles() if remote is None else self._of(remote)
            self._obstacles[region] = (_obstacle(ours, theirs, remote), _obstacle(theirs, ours, local))
        return self._obstacles[region]

    def mismatch(self, region: RegionId) -> str:
        """Return why data cannot be exchanged with a region in both directions, or an empty string."""
        outbound, inbound = self._obstacles_for(region)
        return outbound or inbound

    def check_caller(self, region: RegionId, request: wire.RegionRequest) -> None:
        """Raise NotAMember, as for a paused region, if a request from a region must not be answered."""
        self._check(region, request, self._obstacles_for(region)[0])

    def _check(self, region: RegionId, request: wire.RegionRequest, obstacle: str) -> None:
        if isinstance(request, wire.ForwardChange | wire.StoreThere):
            obstacle = self.mismatch(region)
        if obstacle and type(request) not in _WITHOUT_DATA:
            raise NotAMember(obstacle)

    async def request(self, region: RegionId, request: wire.RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """See RegionCalls. Raises NotAMember if the request or its reply would bring data to such a region."""
        self._check(region, request, self._obstacles_for(region)[1])
        reply = await self._calls.request(region, request, timeout_s)
        self._check(region, request, self._obstacles_for(region)[1])
        return reply

    # ---- joining ----

    async def offer(self) -> wire.Profiles:
        """Return the profiles that this volume could enable when it joins a group, and those that it has."""
        possible = [name for name in NAMES if not (await self.enable(wire.EnableProfile(name, dry_run=True))).problems]
        return wire.Profiles(enabled=tuple(possible), required=self.own().enabled)

    async def admit(self, offered: wire.Profiles) -> None:
        """Raise RegionRefused unless a volume that made this offer may join."""
        if not region_rows.has_peers(self._metadata.state):
            await self.require(self.own().enabled)
        if missing := sorted({*self.own().required} - {*offered.enabled}):
            raise RegionRefused(
                f"this group has the compliance profile {missing[0]}, whose prerequisites the joining volume does not "
                f"meet; `dwd compliance enable {missing[0]} --dry-run` lists them there"
            )
        if missing := sorted({*offered.required} - {*self.own().enabled}):
            raise RegionRefused(
                f"the joining volume has the compliance profile {missing[0][:32]}, but this group does not; enable it "
                "in the group first"
            )

    async def adopt(self, names: Collection[str]) -> None:
        """Enable the profiles of the group that this volume is about to join. Raises RegionRefused."""
        for name in names:
            if problems := (await self.enable(wire.EnableProfile(name, dry_run=False))).problems:
                raise RegionRefused(f"cannot enable profile {name}: {'; '.join(problems[0])}, and use the token again")

    # ---- reports ----

    async def run(self) -> None:
        """Exchange reports for as long as this node is the leader."""
        await run_loop("geo-profiles", self._round, retry_on=DwError, retry_s=_RETRY_S)

    async def _round(self) -> None:
        peers = {region.volume.hex() for region in region_rows.peers(self._metadata.state)}
        for former in self._reported.all().keys() - peers:
            await self._reported.update(former, lambda _: None)
        wait_s = _PERIOD_S if await self.exchange() else _RETRY_S
        await self._changed.wait(wait_s if peers else math.inf)

    async def exchange(self) -> bool:
        """Exchange reports with all regions if the group has ever required a profile. Return whether all replied."""
        failures = []

        async def report(region: RegionId) -> None:
            with Attempt("geo-profiles-send", subject=f"region {region}") as attempt:
                reply, _ = await self._calls.request(region, wire.ReportProfiles(self.own()), _REPLY_S_MAX)
                if not isinstance(reply, wire.Profiles):
                    raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
                await self._record(region, reply)
            failures.append(attempt.failure)

        if self.own().required or self._required.all() or self._reported.all():
            async with trio.open_nursery() as nursery:
                for region in region_rows.peers(self._metadata.state):
                    nursery.start_soon(report, region.id)
        return not any(failures)

    async def receive(self, sender: RegionId, request: wire.ReportProfiles) -> wire.Profiles:
        """Record another region's profiles, and return those of this one."""
        await self._metadata.refresh()
        await self._record(sender, request.profiles)
        return self.own()

    async def _record(self, sender: RegionId, report: wire.Profiles) -> None:
        def newer(known: wire.Profiles | None) -> wire.Profiles:
            if known and (known.index >= report.index or known == msgspec.structs.replace(report, index=known.index)):
                return known
            return report

        if (region := region_rows.find_region(self._metadata.state, sender)) is not None:
            await self._reported.update(region.volume.hex(), newer)

    # ---- monitoring ----

    def _mismatches(self) -> dict[str, str]:
        peers = region_rows.peers(self._metadata.state)
        return {region.name: problem for region in peers if (problem := self.mismatch(region.id))}

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each region with which data cannot be exchanged."""
        for name, problem in self._mismatches().items():
            yield Symptom(health.REGION_LACKS_PROFILE, f"region {name}", problem)

    def readings(self) -> Iterator[Reading]:
        """Yield the metric."""
        yield Reading(metrics_node.PROFILE_MISMATCHES, {(): len(self._mismatches())})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row for each such region."""
        for name, problem in self._mismatches().items():
            yield ProtectionRow(subject=f"profiles of region {name}", ok=False, last_success=None, detail=problem)


def _obstacle(sender: wire.Profiles, receiver: wire.Profiles, region: RegionRecord | None) -> str:
    name = next((name for name in sender.required if name not in receiver.enabled), None)
    if name is None:
        return ""
    subject = "an unknown region" if region is None else f"region {region.name}"
    return (
        f"{subject} lacks the compliance profile {name}, and gets no data until `dwd compliance enable {name}` is run"
    )
