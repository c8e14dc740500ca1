"""Admin operations on realms: primary region, mode, consistency level and failover.

Only a realm's primary region changes its settings, apart from a region that takes over
(`dwd.geo.failover.promotion`). If a primary froze a realm and no region takes over, it unfreezes the realm after a
timeout.
"""

import errno
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.core.scheduled_seals import sealing_job
from dwd.geo.failover.promotion import Promotion
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.regions import Regions, gossip_record
from dwd.model.cluster_version import BASELINE, DATA_PROTECTION
from dwd.model.combinations import Combination
from dwd.model.errors import DwError, NamespaceRefusal, NothingToDo, Overloaded, Refusal, RegionRefused, Unreachable
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import REALM_INODES_MAX
from dwd.model.region import VOTERS_MIN, GeoLevel, RealmId, RealmMode, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import degraded_writes, outbox
from dwd.statemachine.geo.change_effects import LAST_WRITE_WINS, POLICY
from dwd.statemachine.geo.comparison import NAMED_MAX
from dwd.statemachine.geo.conflict_names import PORTABLE_NAMES, has_portable_names
from dwd.statemachine.geo.manual_conflicts import MANUAL
from dwd.statemachine.geo.realms import conflict, may_fail_over, next_realm, recorded, shown
from dwd.statemachine.geo.reconfiguration import needs_agreement
from dwd.statemachine.namespace.locate import paths, resolve
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.commands import SetXattr
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync, PutRealm
from dwd.statemachine.schema.region_rows import is_leased
from dwd.storage.maintenance.placement_reports import volume_path
from dwd.storage.metadata.read_views import ReadViews
from dwd.system.runtime.background import Attempt
from dwd.wire.admin.regions import GeoLevelName, GeoModeName, PromoteReport, RealmReport, RealmRow
from dwd.wire.region_messages import AskLeaves, AskRegions, CloseRealm, KnownRegions, Leaves, RealmFrozen

_log = logging.getLogger("dwd.geo")
_REPLY_TIMEOUT_S: Final = 5.0
_KNOWN_S_MAX: Final = 15.0  # time for newly joined regions to learn of each other
CLOSED_S_MAX: Final = 90.0  # unfreeze a realm if no region has taken over by then
_KEEP_BOTH: Final = b"keep-both"
_VALUE_BYTES_SHOWN: Final = 40
_IS_REALM: Final = "{} is a realm: it cannot be renamed or removed while there are regions, whatever its later mode"
_MERGING: Final = (
    "a directory that is or was active-active has lasting costs: mounts of the whole volume cache less and are slower, "
    "and deleted data uses space until all regions have seen the change. While it is active-active, locks do not span "
    "regions, and concurrent changes create conflict copies"
)
_UNPORTABLE: Final = (
    "conflict copies get names with spaces, which break git repositories, because {}; repeat this command when all "
    "regions are upgraded and online"
)
_DEGRADED: Final = (
    "while the other data region is down or lagging, acknowledged file data exists only in the primary, and there is "
    "no automatic failover until that region has caught up"
)
_NOT_DEGRADED: Final = (
    "writes of more than 64 KiB fail while either data region is down, because a witness does not store them; "
    "--degraded-writes=allow acknowledges them with a copy in one region"
)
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
    """The realm settings service on each node. All changes go through the log."""

    regions: Regions
    calls: RegionCalls
    snapshots: ReadViews
    reconfigurer: RealmReconfigurer
    _frozen_since: dict[RealmId, float] = attrs.field(factory=dict, init=False)  # when first seen frozen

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
        """Change the replication settings of a directory tree. Settings given as None are left unchanged.

        Raises:
            NamespaceRefusal: the path does not exist.
            NothingToDo: this volume has no regions.
            RegionRefused: another region is the primary, or the directory cannot become a realm.
            Overloaded: failover needs all regions to know each other, or the regions did not reach agreement.
        """
        directory = resolve(self.regions.metadata.state, volume_path(path))
        if (mode, level, forwards, fails_over) != (None,) * 4:
            build_command = partial(self._settings_command, path, mode, level, forwards=forwards, fails_over=fails_over)
            command = build_command()
            # otherwise apply refuses it
            if fails_over is not None and may_fail_over(command) and len(command.voters) >= VOTERS_MIN:
                await self._introduce(command.voters)
            async with self.reconfigurer.exclusive():
                await self._apply_settings(build_command)
        realm = self._realms.get(self.regions.metadata.state.inode(directory.number).realm)
        if realm is None:
            raise NothingToDo(
                "this volume has no regions: `dwd region token create` makes it the first region of a group"
            )
        warnings = [_IS_REALM.format(path)] if (mode or level) and directory.number != ROOT else []
        if mode is not None and realm.merges:
            warnings.append(_MERGING)
        if (
            (mode or level)
            and realm.mode is RealmMode.ACTIVE_ACTIVE
            and (reason := await self._use_portable_names(realm))
        ):
            warnings.append(_UNPORTABLE.format(reason))
        return RealmReport(path=path, realm=self._row(realm, path), warnings=tuple(warnings))

    async def set_failover(self, path: str, *, fails_over: bool | None, degraded: bool | None) -> RealmReport:
        """Change automatic failover, and whether degraded writes are allowed. Raises as `set()`, or UpgradeBlocked."""
        metadata, state = self.regions.metadata, self.regions.metadata.state
        if degraded is not None:
            fails_over = self._check_degraded(path, fails_over=fails_over, degraded=degraded)
        report = await self.set(path, fails_over=fails_over)
        realm = self._realms[resolve(state, volume_path(path)).realm]
        if degraded is not None and degraded != degraded_writes.is_allowed(state, realm):
            await metadata.perform(degraded_writes.setting(state, realm, allow=degraded))
            await metadata.barrier()
        if (fails_over or degraded is not None) and degraded_writes.sole_replica(state, realm):
            warning = _DEGRADED if degraded_writes.is_allowed(state, realm) else _NOT_DEGRADED
            report = replace(report, warnings=(warning,))
        return replace(report, realm=self._row(realm, path))

    def _check_degraded(self, path: str, *, fails_over: bool | None, degraded: bool) -> bool | None:
        """Refuse before anything is changed. Return `fails_over`, or None if the realm already has that setting."""
        state = self.regions.metadata.state
        try:
            command = self._settings_command(path, None, None, forwards=None, fails_over=fails_over)
        except NothingToDo:
            command, fails_over = self._settings_command(path, None, None, forwards=None, fails_over=None), None
        if fails_over is None and command.id not in self._realms:
            raise RegionRefused(f"{path} is not the root of a realm: `dwd geo ls` lists them")
        if state.inode(command.root).is_sealed:
            raise RegionRefused(f"{path} is sealed, so its setting for degraded writes cannot change")
        if degraded:
            group_version.require(state, "degraded writes")
            if degraded_writes.sole_replica(state, recorded(state, command)) is None:
                raise RegionRefused(
                    "degraded writes require level quorum, and automatic failover among two data regions and a witness"
                )
        return fails_over

    async def _use_portable_names(self, realm: RealmRecord) -> str:
        """Enable portable conflict names if all data regions support them. Otherwise return the reason."""
        metadata = self.regions.metadata
        if has_portable_names(metadata.state, realm.id):
            return ""
        try:
            for region in [region for region in region_rows.regions(metadata.state) if region.has_data]:
                if await self._version_of(region.id) < DATA_PROTECTION:
                    return f"region {region.name} has not finalized its upgrade"
            await metadata.perform(SetXattr(realm.root, PORTABLE_NAMES, b""))
        except DwError as failure:
            return str(failure)
        await metadata.barrier()
        return ""

    async def _version_of(self, region: RegionId) -> int:
        state = self.regions.metadata.state
        if region == self.regions.me:
            return state.version
        reply, _ = await self.calls.request(
            region, AskRegions(tuple(map(gossip_record, region_rows.regions(state)))), _REPLY_TIMEOUT_S
        )
        return reply.version if isinstance(reply, KnownRegions) else BASELINE

    def _settings_command(
        self,
        path: str,
        mode: GeoModeName | None,
        level: GeoLevelName | None,
        *,
        forwards: bool | None,
        fails_over: bool | None,
    ) -> PutRealm:
        """Build the command for the requested settings from the current state."""
        directory = resolve(self.regions.metadata.state, volume_path(path))
        realm = self._realm_at(directory)
        chosen = realm or self._new(directory)
        self._check_primary(chosen)
        command = replace(
            chosen,
            mode=chosen.mode if mode is None else _MODE_NAMES[mode],
            level=chosen.level if level is None else _LEVEL_NAMES[level],
            forwards=chosen.forwards if forwards is None else forwards,
        )
        if (combination := conflict(self.regions.metadata.state, command)) is not None:
            raise RegionRefused(f"{path}: {combination.message}")
        if mode == "active-active" and (job := sealing_job(self.regions.metadata.state, directory)):
            raise RegionRefused(f"job {job} seals files in {path}: {Combination.RETENTION_ACTIVE_ACTIVE.message}")
        if realm is None and not may_fail_over(command):
            command = replace(command, voters=())  # do not inherit the parent realm's voters
        return command if fails_over is None else self._with_failover(command, fails_over=fails_over)

    async def _apply_settings(self, build_command: Callable[[], PutRealm]) -> None:
        """Apply the settings, with agreement if needed. The path is resolved again after the regions agree."""
        command = build_command()
        realm = self._affected_realm(command)
        if not (needs_agreement(realm, command) and self.regions.metadata.state.inode(command.root).is_directory):
            await self._put(command)
            return
        if command.id != realm.id and realm.merges and is_leased(realm):  # see may_have_been_split()
            raise RegionRefused(
                "the enclosing realm was once active-active, so a failover during this change could leave the regions "
                "with different realms: run `dwd geo failover PATH off` for the enclosing realm, repeat this command "
                "after a few seconds, and then turn failover on for both"
            )

        async def commit() -> None:
            if self._affected_realm(current := build_command()).id != realm.id:
                raise _translate_refusal(NamespaceRefusal(errno.ESTALE))
            await self._put(current)

        await self.reconfigurer.while_agreed(realm, commit)

    def _affected_realm(self, command: PutRealm) -> RealmRecord:
        """Return the realm that the command changes, or the parent realm if it creates one."""
        return self._realms[self.regions.metadata.state.inode(command.root).realm]

    def _with_failover(self, realm: PutRealm, *, fails_over: bool) -> PutRealm:
        """Return the command with all current regions as voters, or with none. Raises NothingToDo if unchanged."""
        regions = (region.id for region in region_rows.regions(self.regions.metadata.state) if region.is_present)
        voters = tuple(regions) if fails_over else ()
        if voters == realm.voters:
            raise NothingToDo(
                "automatic failover is already enabled with these regions"
                if voters
                else "automatic failover is already off"
            )
        return replace(realm, voters=voters)

    async def _introduce(self, voters: Collection[RegionId]) -> None:
        """Make sure that all voters know each other, since they reject unknown regions once the primary is lost.

        Waits for regions that have just joined. Raises Overloaded if a voter is offline or still does not know all
        others.
        """
        problem = ""
        with trio.move_on_after(_KNOWN_S_MAX):
            while True:
                try:
                    problem = await self._find_unknown_voters(voters)
                except DwError as failure:
                    problem = str(failure)
                if not problem:
                    return
                await trio.sleep(0.2)
        raise Overloaded(f"the voting regions do not all know each other yet ({problem}): try again")

    async def _find_unknown_voters(self, voters: Collection[RegionId]) -> str:
        """Send the region list to all voters, and describe any region that one of them still does not know."""
        regions = tuple(map(gossip_record, region_rows.regions(self.regions.metadata.state)))
        for voter in voters:
            if voter == self.regions.me:
                continue
            reply, _ = await self.calls.request(voter, AskRegions(regions), _REPLY_TIMEOUT_S)
            known = {region.id for region in reply.regions} if isinstance(reply, KnownRegions) else set()
            if missing := set(voters) - known:
                return f"region {self._name(voter)} does not know {', '.join(map(self._name, sorted(missing)))}"
        return ""

    def _realm_at(self, directory: Inode) -> PutRealm | None:
        """Return the realm rooted at this directory as a command, or None if there is none."""
        found = next((realm for realm in self._realms.values() if realm.root == directory.number), None)
        return None if found is None else shown(found)

    def _new(self, directory: Inode) -> PutRealm:
        """Return the command for a new realm rooted at this directory."""
        if not self.regions.me:
            raise NothingToDo(
                "this volume has no regions: `dwd region token create` makes it the first region of a group"
            )
        parent = self._realms[directory.realm]
        fields = (directory.number, parent.primary, 1, parent.mode, parent.level, parent.forwards)
        return PutRealm(next_realm(self.regions.metadata.state), *fields, voters=parent.voters)

    def _check_primary(self, realm: PutRealm) -> None:
        if realm.primary != self.regions.me:
            raise RegionRefused(
                f"region {self._name(realm.primary)} is the primary of this directory: run the command there"
            )

    async def _put(self, realm: PutRealm | PromotePartialResync) -> None:
        try:
            await self.regions.metadata.perform(realm)
        except NamespaceRefusal as refusal:
            raise _translate_refusal(refusal) from refusal
        await self.regions.metadata.barrier()

    def _name(self, region: RegionId) -> str:
        found = region_rows.find_region(self.regions.metadata.state, region)
        return str(region) if found is None else found.name

    def _row(self, realm: RealmRecord, path: str) -> RealmRow:
        return RealmRow(
            path=path,
            home=self._name(realm.primary),
            mode=_MODES[realm.mode],
            level=_LEVELS[realm.level],
            forwards=realm.forwards,
            epoch=realm.epoch,
            fails_over=bool(realm.voters),
            conflicts=self._conflicts(realm),
            closed=realm.is_frozen,
            degraded_writes=degraded_writes.is_allowed(self.regions.metadata.state, realm),
        )

    def _conflicts(self, realm: RealmRecord) -> str:
        """Describe the realm's conflict policy. The log cannot refuse invalid values, as older regions accept them."""
        state = self.regions.metadata.state
        if realm.mode is not RealmMode.ACTIVE_ACTIVE or region_rows.is_witness(state):
            return ""
        value = state.find_xattr(realm.root, POLICY)
        policy = _KEEP_BOTH if value is None else value
        if policy in {_KEEP_BOTH, LAST_WRITE_WINS, MANUAL}:
            return shown_name(policy)
        return f"keep-both, because `{shown_name(policy[:_VALUE_BYTES_SHOWN])}` is not a valid policy"

    async def rows(self) -> Iterator[RealmRow]:
        """List all realms. A witness has no directories, so it requests the paths from the primary regions."""
        realms = [realm for realm in self._realms.values() if realm.root]
        remote_paths: dict[InodeNumber, bytes] = {}
        if region_rows.is_witness(self.regions.metadata.state):
            with trio.move_on_after(_REPLY_TIMEOUT_S):
                async with trio.open_nursery() as nursery:
                    for primary in {realm.primary for realm in realms}:
                        roots = [realm.root for realm in realms if realm.primary == primary and realm.root != ROOT]
                        nursery.start_soon(self._request_paths, primary, roots, remote_paths)
        return self._rows(realms, remote_paths.items())

    async def _request_paths(
        self, primary: RegionId, roots: Sequence[InodeNumber], remote_paths: dict[InodeNumber, bytes]
    ) -> None:
        with Attempt("geo-realm-paths"):  # on failure, inode numbers are shown
            for first in range(0, len(roots), NAMED_MAX):
                request = AskLeaves(tuple(roots[first : first + NAMED_MAX]), (), with_paths=True)
                reply, _ = await self.calls.request(primary, request, _REPLY_TIMEOUT_S)
                remote_paths.update(reply.sample.paths if isinstance(reply, Leaves) else ())

    def _rows(
        self, realms: Collection[RealmRecord], remote_paths: Iterable[tuple[InodeNumber, bytes]] = ()
    ) -> Iterator[RealmRow]:
        found = dict(remote_paths) | paths(self.regions.metadata.state, {realm.root for realm in realms})
        named = (shown_name(found[realm.root]) if realm.root in found else f"inode {realm.root}" for realm in realms)
        return map(self._row, realms, named)

    # ---- changing the primary ----

    async def promote(
        self, name: str, path: str, *, force: bool, dry_run: bool, planned: bool = False
    ) -> PromoteReport:
        """Make this region the primary of one realm, or of all realms.

        Raises:
            NothingToDo: this region is already the primary.
            Refusal: `name` is another region; the command must be run in the region that takes over.
            RegionRefused: this region is a witness, or the path is not the root of a realm. Unless `force` is set, also
            if the local copy is partially resynced, automatic failover is on, or another region has taken over or may
            have acknowledged data or changes that are missing here. Even with `force`, if the primary may have split a
            frozen active-active realm without this region's knowledge. With `planned`, if a primary does not hand over.
            Overloaded: the primary is still running, and the backlog is too large.
        """
        if planned and force:
            raise Refusal("--planned never gives up changes, and --force may: use only one of them")
        if name and self.regions.find(name).id != self.regions.me:
            raise Refusal(f"to promote region {name}, run `dwd region promote` in that region")
        self.regions.check_has_data(self.regions.me)
        only = None if not path else resolve(self.regions.metadata.state, volume_path(path)).number
        live = (realm for realm in self._realms.values() if realm.root)  # a dissolved realm is part of another
        wanted = [realm for realm in live if realm.primary != self.regions.me and only in {None, realm.root}]
        if self.regions.me and only is not None and all(realm.root != only for realm in self._realms.values()):
            raise RegionRefused(
                f"{path} is not the root of a realm: to make it one, run `dwd geo mode PATH home` in its primary region"
            )
        if not wanted:
            raise NothingToDo("this region is already the primary, or the volume has no regions")
        promotion = Promotion(self.regions, self.calls, self.snapshots, self._put, force, dry_run, planned)
        warning = await promotion.run(wanted)
        rows = tuple(self._rows([self._realms[realm.id] for realm in wanted if self._realms[realm.id].root]))
        return PromoteReport(realms=rows, dry_run=dry_run, warning=warning)

    async def close(self, sender: RegionId, request: CloseRealm) -> RealmFrozen:
        """Freeze a realm so that another region can take it over.

        Raises:
            RegionRefused: this region is no longer the primary. The realm's record names the current one.
            Overloaded: the realm cannot be frozen now; retry.
            Unreachable: the log is not accepting commands.
        """
        if self.reconfigurer.is_busy:
            raise Overloaded("the primary region is changing a mode or level, or handing over a directory: try again")
        async with self.reconfigurer.exclusive():
            await self.reconfigurer.recall(_REPLY_TIMEOUT_S / 2)  # any longer, and the requester would time out
            with trio.move_on_after(_REPLY_TIMEOUT_S):
                return await self._freeze(sender, request)
        raise Unreachable("the primary region cannot write to its log")

    async def _freeze(self, sender: RegionId, request: CloseRealm) -> RealmFrozen:
        realm = self._realms.get(request.realm)
        if realm is None or (realm.primary, realm.epoch) != (self.regions.me, request.epoch):
            raise RegionRefused(f"region {self.regions.me} is not the primary of realm {request.realm}")
        if is_leased(realm):
            raise Overloaded("a majority of regions do not know yet that automatic failover was turned off: try again")
        if realm.id in self._frozen_since:  # the freeze of an earlier attempt must not expire during this one
            self._frozen_since[realm.id] = trio.current_time()
        if not realm.is_frozen:
            _log.info("region %d is taking over realm %d: the realm is frozen here", sender, realm.id)
            await self._put(replace(shown(realm), is_frozen=True))
        state = self.regions.metadata.state
        last = outbox.last(state, self._realms[realm.id].changed)  # local-only commands also change the record
        return RealmFrozen(max(last, state.volume.outbox_after))

    async def unfreeze_expired(self) -> None:
        """Unfreeze realms that no region has taken over in time. Called periodically on the leader."""
        if self.reconfigurer.is_busy:
            return
        now = trio.current_time()
        frozen = {
            realm.id
            for realm in self._realms.values()
            if realm.is_frozen and realm.root and realm.primary == self.regions.me
        }
        self._frozen_since = {realm: self._frozen_since.get(realm, now) for realm in frozen}
        for realm, since in self._frozen_since.items():
            if now - since > CLOSED_S_MAX:
                _log.warning("no region took over realm %d: it has been unfrozen", realm)
                async with self.reconfigurer.exclusive():
                    await self._put(replace(shown(self._realms[realm]), is_frozen=False))


def _translate_refusal(refusal: NamespaceRefusal) -> DwError:
    """Translate the errno of a refused realm command into a descriptive error."""
    failure, text = _REFUSALS.get(refusal.number, (None, ""))
    return refusal if failure is None else failure(text)


_REFUSALS: Final[dict[int, tuple[type[RegionRefused | Overloaded], str]]] = {
    errno.ENOTDIR: (RegionRefused, "not a directory: a file uses the settings of its directory"),
    errno.ENOTEMPTY: (
        RegionRefused,
        (
            f"the directory has more than {REALM_INODES_MAX} files, too many to become a realm; apply the setting "
            "to a new, empty directory and move the files there, or apply it to smaller subdirectories first"
        ),
    ),
    errno.EXDEV: (
        RegionRefused,
        "a file in the directory has a hard link outside it: all names of a file must be in the same realm",
    ),
    errno.EBUSY: (
        RegionRefused,
        "the local copy of the primary region is inconsistent until the running full resync completes",
    ),
    errno.EINVAL: (
        RegionRefused,
        f"automatic failover requires mode home, level quorum or strong, and at least {VOTERS_MIN} regions",
    ),
    errno.ESTALE: (Overloaded, "the realm was changed concurrently: try again"),
    errno.EAGAIN: (
        Overloaded,
        "a majority of regions do not know yet that automatic failover was turned off: try again",
    ),
    errno.EOVERFLOW: (Overloaded, "the maximum number of realms has been reached"),
}
