"""Admin commands for protection policies: show and set them, and pause, resume or revert conversions.

A mode is accepted if the in-service bricks can hold it at full width. While some of them are offline, writes get the
strongest mode that fits. A dry run changes nothing.
"""

from collections.abc import Callable
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.buckets import BUCKET_MODE
from dwd.model.errors import BadConfig, NamespaceRefusal, NothingToDo, Refusal
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.protection import Protection, check_fits, parse_protection
from dwd.model.topology import Level
from dwd.model.units import NS_PER_S
from dwd.placement.capacity import capacity
from dwd.placement.rendezvous import ShardPlacer
from dwd.statemachine.namespace.locate import check_expected, paths, resolve
from dwd.statemachine.namespace.policies import effective
from dwd.statemachine.schema.records import ConversionState
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.conversion import ConversionStatus, Converter
from dwd.storage.maintenance.core.conversion_plan import Estimate, estimate, reaches
from dwd.storage.maintenance.eta import Rate
from dwd.storage.maintenance.placement_reports import volume_path
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews, ShowProgress
from dwd.system.runtime.shield import finishing
from dwd.wire.admin.protection import ConversionEstimate, ProtectReport
from dwd.wire.admin.reports import ConversionProgress

INHERIT: Final = "default"
INHERIT_WORDS: Final = frozenset({INHERIT, "inherit"})


@attrs.frozen
class _ResolvedPath:
    """A resolved path, and the protection it would inherit without its own policy."""

    path: str
    inode: Inode
    inherited: Protection | None


@attrs.define(eq=False)
class ProtectionOperations:
    """The admin operations on protection policies."""

    register: BrickRegistry
    converter: Converter
    snapshots: ReadViews
    default: Protection  # the volume's default
    rate: Callable[[], Rate]
    _paths: dict[InodeNumber, bytes] = attrs.field(factory=dict, init=False)  # cached paths of conversions

    # ---- admin commands ----

    async def show(self, path: str) -> ProtectReport:
        """Report the protection of a path. Raises NamespaceRefusal."""
        return self._report(self._find(path), dry_run=False)

    async def set(self, path: str, mode: str, if_inode: int | None = None) -> ProtectReport:
        """Set a policy and start converting what it covers.

        Raises:
            NamespaceRefusal: the path does not exist, or has no data to protect.
            BadConfig: the mode is unknown, or there are too few bricks for it.
            Refusal: the path does not lead to `if_inode`.
        """
        self._check_no_bucket()
        resolved, wanted = self._find(path), self._parse(mode)
        check_expected(path, resolved.inode.number, if_inode)
        async with finishing():
            await self.converter.start(resolved.inode.number, wanted, inherited=resolved.inherited)
        return self._report(self._find(path), dry_run=False)

    async def estimate(self, path: str, mode: str, show: ShowProgress) -> ProtectReport:
        """Estimate the cost of setting a policy. Raises the same errors as `set`."""
        self._check_no_bucket()
        resolved, wanted = self._find(path), self._parse(mode)
        target = wanted or resolved.inherited or self.default
        number = resolved.inode.number
        found = await self.snapshots.request(
            lambda state, progress: _estimate(state, number, target, self.default, progress), show
        )
        counted = ConversionEstimate(
            files=found.files,
            directories=found.directories,
            bytes=found.bytes,
            to_rewrite=found.to_rewrite,
            stored_before=found.stored_before,
            stored_after=found.stored_after,
            seconds=self.rate().seconds(round(found.to_rewrite * (1 + target.overhead))),
        )
        report = self._report(resolved, dry_run=True)
        return replace(
            report,
            protection=target.name,
            policy=None if wanted is None else wanted.name,
            previous=report.policy,
            now=self.now(target).name,
            estimate=counted,
            warning=self._space_warning(found.stored_after - found.stored_before, target),
        )

    def _space_warning(self, growth: int, target: Protection) -> str:
        """Return a warning if the growth does not fit. Old segments are freed as new ones are written."""
        bricks = self.register.bricks
        spaces = bricks.spaces()
        writable_spaces = [spaces[candidate.brick] for candidate in bricks.writable() if candidate.brick in spaces]
        free_bytes = round(capacity(writable_spaces, target).free * target.overhead)
        if growth <= free_bytes:
            return ""
        return (
            f"the conversion needs {growth} more bytes on the bricks, which have {free_bytes} free: the volume would "
            "fill up before it finishes; add bricks, delete files, or choose another mode"
        )

    async def pause(self, path: str) -> ProtectReport:
        """Pause a conversion. Raises NamespaceRefusal, NothingToDo."""
        await self.converter.pause(self._converting(path))
        return await self.show(path)

    async def resume(self, path: str) -> ProtectReport:
        """Resume a conversion. Raises NamespaceRefusal, NothingToDo."""
        await self.converter.resume(self._converting(path))
        return await self.show(path)

    async def revert(self, path: str) -> ProtectReport:
        """Convert a path back to its previous protection. Raises NamespaceRefusal, NothingToDo."""
        self._check_no_bucket()
        resolved = self._find(path)
        async with finishing():
            try:
                await self.converter.revert(resolved.inode.number, inherited=resolved.inherited)
            except NothingToDo as nothing:
                raise NothingToDo(f"{path}: {nothing}") from nothing
        return await self.show(path)

    # ---- status queries ----

    def now(self, wanted: Protection) -> Protection:
        """Return the protection that a write would get now, or `wanted` if nothing can be written."""
        bricks = self.register.bricks
        placer = ShardPlacer(bricks.writable())
        return placer.fitting(bricks.in_service.cap(wanted)) if placer.bricks > bricks.margin_due(wanted) else wanted

    def name_now(self, wanted: Protection) -> str:
        """Return the name of the protection that a write would get now."""
        return self.now(wanted).name if self.register.bricks.in_service.bucket is None else BUCKET_MODE

    def conversions(self) -> tuple[ConversionProgress, ...]:
        """Return the progress of all unfinished conversions."""
        found = self.converter.status()
        self._paths = {status.number: self._paths[status.number] for status in found if status.number in self._paths}
        return tuple(_progress(self._name(status.number), status) for status in found)

    def _name(self, number: InodeNumber) -> str:
        """Return a directory's path, or a file's inode number, since finding its path needs a full scan."""
        inode = self._state.find_inode(number)
        if inode is None or not inode.is_directory:
            return f"inode {number}"
        if not self._is_cached_path_valid(number):  # cached: every scrape asks, and a lookup reads all ancestors
            self._paths[number] = paths(self._state, [number]).get(number, b"?")
        return shown_name(self._paths[number])

    def _is_cached_path_valid(self, number: InodeNumber) -> bool:
        try:
            return number in self._paths and resolve(self._state, self._paths[number]).number == number
        except NamespaceRefusal:
            return False

    # ---- helpers ----

    @property
    def _state(self) -> State:
        return self.register.metadata.state

    def _check_no_bucket(self) -> None:
        if (bucket := self.register.bricks.in_service.bucket) is not None:
            raise BadConfig(
                f"protection modes do not apply while a bucket (brick {bucket}) is in service, because it provides the "
                "redundancy; drain it first"
            )

    def _find(self, path: str) -> _ResolvedPath:
        name = volume_path(path)
        inode = resolve(self._state, name)
        parent = resolve(self._state, name.rstrip(b"/").rpartition(b"/")[0] or b"/")
        if not (inode.is_directory or inode.is_regular):
            raise Refusal(f"{path} is neither a directory nor a regular file: it has no data to protect")
        return _ResolvedPath(path, inode, None if inode.number == parent.number else parent.protection)

    def _parse(self, mode: str) -> Protection | None:
        """Parse and validate a mode; None means inherit. Raises BadConfig."""
        if mode.strip().lower() in INHERIT_WORDS:
            return None
        wanted = parse_protection(mode)
        level = self.register.bricks.in_service.level
        bricks, domains = self.register.domains(Level.BRICK), self.register.domains(level)
        check_fits(wanted, bricks, domains if domains > 1 else None)
        return wanted

    def _converting(self, path: str) -> InodeNumber:
        number = self._find(path).inode.number
        if self._state.conversion(number) is None:
            raise NothingToDo(f"no conversion of {path} itself is in progress")
        return number

    def _active_conversion(self, resolved: _ResolvedPath) -> ConversionProgress | None:
        """Return the path's own conversion, or else that of something moved into it."""
        number, found = resolved.inode.number, self.converter.status()
        own = next((status for status in found if status.number == number), None)
        if own is not None:
            return _progress(resolved.path, own)
        below = next((status for status in found if reaches(self._state, number, status.number)), None)
        return None if below is None else _progress(self._name(below.number), below)

    def _report(self, resolved: _ResolvedPath, *, dry_run: bool) -> ProtectReport:
        number = resolved.inode.number
        wanted = effective(self._state, number, self.default)
        row = self._state.policy(number)
        previous = None if row is None or row.previous in {None, row.protection} else row.previous
        return ProtectReport(
            path=resolved.path,
            protection=wanted.name,
            policy=None if row is None or row.protection is None else row.protection.name,
            previous=None if previous is None else previous.name,
            now=self.name_now(wanted),
            dry_run=dry_run,
            conversion=self._active_conversion(resolved),
            estimate=None,
        )


def _estimate(
    state: State, number: InodeNumber, wanted: Protection, default: Protection, progress: QueryProgressCallback
) -> Estimate:
    """Run the estimate to completion and return its final totals."""
    total = Estimate(0, 0, 0, 0, 0, 0)
    for total in estimate(state, number, wanted, default):
        progress(total.files)
    return total


def _progress(path: str, status: ConversionStatus) -> ConversionProgress:
    return ConversionProgress(
        path=path,
        wanted=INHERIT if status.protection is None else status.protection.name,
        state="paused" if status.state is ConversionState.PAUSED else "running",
        started=status.started // NS_PER_S,
        files=status.files,
        files_total=status.files_total,
        bytes_done=status.bytes_done,
        bytes_total=status.bytes_total,
        problem=status.problem,
    )
