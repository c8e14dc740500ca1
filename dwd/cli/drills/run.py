"""`dwd drill run`: copy the volume, inject a failure, run the shipped runbook, and validate the result."""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.cli.backup import accepted_signers
from dwd.cli.backup_source import create
from dwd.cli.child_commands import interruptible, uninterrupted
from dwd.cli.drills.deployment import ACCESS_REASON, Deployment
from dwd.cli.drills.risks import assess_volume, call_admin, volume_bucket, volume_id
from dwd.cli.drills.runbook_plan import SHIPPED, load_runbook, plan_runbook
from dwd.cli.drills.runbook_steps import StepRunner, pending_rows, problems_of
from dwd.cli.drills.safeguards import raise_root_quota, safeguards
from dwd.cli.drills.scenarios import PREPARATIONS, Failure
from dwd.model.display import shown_bytes
from dwd.model.errors import BadConfig, CorruptStore, DataBusy, DwError, Fault, NoSpace
from dwd.model.escaping import read_name, shown_error
from dwd.model.protection import parse_protection
from dwd.model.units import MIB
from dwd.operations.backup.core.drill_plan import Layout, layout_for, runbook_for, scratch_prefix, with_outcome
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.order import is_future
from dwd.operations.backup.core.runbook import given_values, with_defaults
from dwd.operations.backup.io.bounded import scratch_database
from dwd.operations.backup.io.canary import Canary
from dwd.operations.backup.io.expected_content import ExpectedContent
from dwd.operations.backup.io.repository import UNUSABLE, Signers, open_repository
from dwd.operations.backup.io.run_records import RunRecords, drill_records
from dwd.operations.backup.io.scratch_area import ScratchArea, remove_tree
from dwd.operations.backup.io.scratch_storage import ScratchStorage, remove_recorded
from dwd.operations.backup.io.volume_client import VolumeClient
from dwd.system.host.durable_files import file_errors
from dwd.system.host.key_source import KeySource, remembered, source_of
from dwd.system.host.mountinfo import is_on_mount
from dwd.wire.admin.backup import BackupCreateRequest
from dwd.wire.admin.drills import BUCKET_SCENARIOS, DRILL_LS, DrillListRequest, DrillReport, DrillRunRequest, Validation
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.registry import FSCK, STATUS, FsckRequest, StatusRequest

_DEFAULT_SCRATCH: Final = "/var/tmp"  # noqa: S108 - /tmp is often in memory
_LOCK_TIMEOUT_S: Final = 12 * 3600
_SPARE_BYTES: Final = 512 * MIB  # left to the real volume, which may share the file system
_REBUILD_S_MIN: Final = 300
_REBUILD_BYTES_PER_S_MIN: Final = MIB
_BACKUPS_TRIED_MAX: Final = 10
_FINDINGS_MAX: Final = 5


def run_drill(data: Path, request: DrillRunRequest, show: Callable[[Progress], None]) -> DrillReport:
    """Run a drill and store its report. Raises Refusal or Fault if it cannot begin."""
    request.check_repeatable()
    backup = os.fsdecode(read_name(request.backup))
    parent = _scratch_parent(request, backup)
    signers = accepted_signers(request.key, data) if backup else None
    records = drill_records(data)
    with ExitStack() as stack:
        stack.enter_context(interruptible())
        if not backup and not records.directory.exists():
            call_admin(data, STATUS, StatusRequest())  # create nothing in a mistyped directory
        stack.enter_context(_drill_lock(records, show))
        area = ScratchArea.plan(parent, records.directory)
        _check_space(parent, _space_needed(data, request, backup))
        storage = _plan_storage(data, request, backup, area)
        rpo, rto = request.targets_s
        report = DrillReport(
            id=records.next_id(),
            scenario=request.lost,
            outcome="failed",
            started=int(time.time()),
            rpo_target_seconds=rpo,
            rto_target_seconds=rto,
        )
        records.put(report.id, replace(report, problems=("the drill has not finished: it is running or was killed",)))
        drill = _Drill(data, backup, signers, area, show, report, source_of(request), storage)
        began = time.monotonic()
        try:
            drill.run()
        except DwError as error:
            drill.add_problems(shown_error(error))
        except KeyboardInterrupt:
            drill.add_problems("the drill was interrupted")
        finally:
            stack.enter_context(uninterrupted())
            drill.clean_up()
        report = with_outcome(replace(drill.report, seconds=round(time.monotonic() - began, 3)), strict=request.strict)
        records.put(report.id, report)
        records.prune()
        with suppress(Fault):  # a daemon that is down reads the reports when it starts
            call_admin(data, DRILL_LS, DrillListRequest())
        return report


@contextmanager
def _drill_lock(records: RunRecords[DrillReport], show: Callable[[Progress], None]) -> Iterator[None]:
    """Wait for other drills, which are often scheduled for the same time."""
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    with ExitStack() as stack:
        while True:
            try:
                stack.enter_context(records.locked("another drill is still running on this node"))
                break
            except DataBusy:
                if time.monotonic() > deadline:
                    raise
                show(Progress(0, 0, "", "waiting for another drill"))
                time.sleep(1)
        yield


def _scratch_parent(request: DrillRunRequest, backup: str) -> Path:
    given = os.fsdecode(read_name(request.scratch)) or os.environ.get("TMPDIR") or _DEFAULT_SCRATCH
    parent = Path(os.path.realpath(given))
    if is_on_mount(os.fsencode(parent)):
        raise BadConfig(f"the scratch directory {parent} is on a dwfs mount; choose a local disk with --scratch")
    if backup and "://" not in backup and parent.is_relative_to(os.path.realpath(backup)):
        raise BadConfig(f"the scratch directory {parent} is inside the backup target; choose another with --scratch")
    with file_errors(parent):
        existing = _existing(parent)
        if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
            raise BadConfig(f"{existing} is not a writable directory; choose another with --scratch")
        if any((path / "superblock").exists() and (path / "shards").exists() for path in (parent, *parent.parents)):
            raise BadConfig(f"the scratch directory {parent} is inside a brick; choose another with --scratch")
    return parent


def _plan_storage(data: Path, request: DrillRunRequest, backup: str, area: ScratchArea) -> ScratchStorage | None:
    if request.lost not in BUCKET_SCENARIOS:
        return None
    own = volume_bucket(data) if (data / "identity").exists() else ""
    prefix = scratch_prefix(area.path.name, request.bucket, own, backup)
    storage = ScratchStorage(prefix, request.database if request.lost == "takeover" else None)
    storage.check(data)
    return storage


def _existing(path: Path) -> Path:
    return next(path for path in (path, *path.parents) if path.exists())


def _space_needed(data: Path, request: DrillRunRequest, backup: str) -> int:
    """Estimate the space before anything is copied. The estimate is refined when the copy has been read."""
    if backup:
        with suppress(DwError), open_repository(backup) as repository:  # the drill's report will name the error
            manifest = repository.load(repository.choose("")).manifest
            layout = layout_for(request.lost, parse_protection(manifest.protection))
            return layout.space_needed(manifest.data_bytes, manifest.inodes, copies=0)
        return 0
    status = call_admin(data, STATUS, StatusRequest())
    layout = layout_for(request.lost, parse_protection(status.protection))
    return layout.space_needed(max(status.space.used, status.segments.bytes), status.inodes, copies=1)


def _check_space(directory: Path, needed: int) -> None:
    with file_errors(directory):
        free = shutil.disk_usage(_existing(directory)).free
    if needed + _SPARE_BYTES > free:
        raise NoSpace(
            f"the drill needs {shown_bytes(needed + _SPARE_BYTES)} in {directory}, but only {shown_bytes(free)} is free"
        )


@attrs.define(eq=False)
class _Drill:
    """One drill. `report` has what is known so far, so that a failure keeps it."""

    _data: Path
    _backup: str  # the real target, if any
    _signers: Signers
    _area: ScratchArea
    _show: Callable[[Progress], None]
    report: DrillReport
    _key: KeySource | None = None
    _storage: ScratchStorage | None = None

    def _update_report(self, **fields: object) -> None:
        self.report = replace(self.report, **fields)

    def add_problems(self, *problems: str) -> None:
        self._update_report(problems=(*self.report.problems, *problems))

    def clean_up(self) -> None:
        try:
            self._area.remove()
        except DwError as error:
            self.add_problems(f"cannot remove the scratch copy: {shown_error(error)}")
        else:
            self.add_problems(*remove_recorded(self._data))

    def run(self) -> None:
        self._area.create()
        location = self._backup or self._copy_volume()
        sources = [self._key] if self._key else remembered(self._data)
        with scratch_database(encrypted=bool(sources)) as database, closing(VolumeClient()) as client:
            expected, canary = ExpectedContent(database, sources), Canary(client)
            manifest = self._newest_intact(location, expected)
            key = None if manifest.key is None else sources[0]
            deployment = self._deployment(self._plan(manifest, expected), key)
            rebuild_s = _REBUILD_S_MIN + expected.segment_bytes // _REBUILD_BYTES_PER_S_MIN
            if self._backup and self.report.scenario == "site":
                node = self._restore_real_backup(deployment, manifest, canary)
            else:
                deployment.start([location, f"--backup={manifest.id}", f"--key={manifest.signer}"])
                remove_tree(self._area.path / "copy")
                if self._storage is not None:
                    self._storage.record(self._data, volume_id(deployment.node(1)))
                raise_root_quota(deployment.node(1))
                required = safeguards(deployment.node(1))
                failure = PREPARATIONS[self.report.scenario](deployment, client, canary)
                node = self._fail_and_recover(deployment, failure, canary, rebuild_s)
                missing = sorted(required - safeguards(node))[:_FINDINGS_MAX]
                self.add_problems(*(f"the recovered volume lacks {safeguard}" for safeguard in missing))
            self._validate(node, expected, client, canary)

    def _deployment(self, layout: Layout, key: KeySource | None) -> Deployment:
        if (storage := self._storage) is None:
            return Deployment(self._area, layout, self._show, key)
        database = "" if storage.database is None else storage.database_url(self._data)
        return Deployment(self._area, layout, self._show, key, storage.prefix, database)

    def _copy_volume(self) -> str:
        location = str(self._area.path / "copy")
        result = create(self._data, location, BackupCreateRequest(target="-"), self._show, temporary=True)
        if isinstance(result, Failed):
            raise Fault(f"cannot copy the volume: {result.message}")
        return location

    def _newest_intact(self, location: str, expected: ExpectedContent) -> Manifest:
        """Load the newest backup that can be read in full. Each newer one is a problem."""
        with open_repository(location, self._signers) as repository:
            repository.choose("")
            for backup in reversed(repository.ids()[-_BACKUPS_TRIED_MAX:]):
                try:
                    manifest = repository.load(backup).manifest
                    expected.load(repository, manifest, self._show)
                except UNUSABLE as error:
                    self.add_problems(f"backup {backup} cannot be restored: {shown_error(error)}")
                else:
                    return manifest
        raise CorruptStore("no recent backup can be restored")

    def _plan(self, manifest: Manifest, expected: ExpectedContent) -> Layout:
        layout = layout_for(self.report.scenario, parse_protection(manifest.protection))
        real = assess_volume(
            self._data, self.report.scenario, self._backup, manifest.volume, self.report.rpo_target_seconds
        )
        self._update_report(
            copy_of=f"backup {manifest.id}, signed by {manifest.signer}" if self._backup else "the running volume",
            scratch_layout=str(layout),
            volume_risks=real.risks,
            volume_rpo_seconds=real.rpo_s,
        )
        data_bytes = max(manifest.data_bytes, expected.segment_bytes)
        _check_space(self._area.path.parent, layout.space_needed(data_bytes, manifest.inodes, copies=0))
        return layout

    def _restore_real_backup(self, deployment: Deployment, manifest: Manifest, canary: Canary) -> Path:
        """Recover as if the real site had been lost when the drill started."""
        node = deployment.prepare(1)
        self._update_report(
            failure="began with nothing but the backup target",
            rpo_seconds=float(max(self.report.started - manifest.created, 0)),
        )
        if is_future(manifest.created, time.time()):
            self.add_problems(f"backup {manifest.id} is dated in the future, so the RPO is unknown; check the clocks")
        settings = [f"target={self._backup}", f"backup={manifest.id}", f"key={manifest.signer}"]
        self._recover(deployment, Failure("", lambda: None, node, lambda: (node, settings)), canary, time.monotonic())
        return node

    def _fail_and_recover(self, deployment: Deployment, failure: Failure, canary: Canary, rebuild_s: int) -> Path:
        self._update_report(failure=failure.description)
        with canary.writing():
            time.sleep(0.2)
            failure.inject()
            failed_at = time.monotonic()
        self._update_report(writes_acknowledged=len(canary.acknowledged))
        self._recover(deployment, failure, canary, failed_at, rebuild_s)
        lost, rpo_s = canary.losses(failed_at)
        self._update_report(writes_lost=lost, rpo_seconds=max(round(rpo_s, 3), self.report.volume_rpo_seconds or 0.0))
        return failure.client_node

    def _recover(
        self, deployment: Deployment, failure: Failure, canary: Canary, failed_at: float, rebuild_s: int = 0
    ) -> None:
        try:
            with canary.probing(failure.client_node):
                self._run_runbook(deployment, *failure.recovery(), rebuild_s)
                self._update_report(recovery_seconds=round(time.monotonic() - failed_at, 3))
        finally:
            if canary.usable_at is not None:
                self._update_report(rto_seconds=round(canary.usable_at - failed_at, 3))

    def _run_runbook(self, deployment: Deployment, data: Path, settings: list[str], rebuild_s: int) -> None:
        file = load_runbook(SHIPPED / f"{runbook_for(self.report.scenario)}.toml")
        if "timeout" in file.runbook.parameters:
            settings = [*settings, f"timeout={rebuild_s}s"]
        if "key_file" in file.runbook.parameters:
            settings = [*settings, *deployment.key_settings]
        if "emergency_access" in file.runbook.parameters:
            settings = [*settings, f"emergency_access={ACCESS_REASON}"]
        plan = plan_runbook(file, with_defaults(file.runbook, given_values(file.runbook, settings)), data)
        rows = pending_rows(plan)
        for _ in StepRunner(plan, deployment.commands, self._show).run(rows):
            self._update_report(steps=tuple(rows))
        if problems := problems_of(rows):
            raise Fault(f"runbook {file.name} failed at {problems[0]}")

    def _validate(self, node: Path, expected: ExpectedContent, client: VolumeClient, canary: Canary) -> None:
        comparison = expected.compare(client, canary.name, self._show)
        self._show(Progress(0, 0, "", "running fsck"))
        errors = [finding for finding in call_admin(node, FSCK, FsckRequest()).findings if finding.severity == "error"]
        validation = Validation(
            valid=not comparison.differences and not errors,
            entries=comparison.entries,
            data_bytes=comparison.data_bytes,
            differences=comparison.differences,
            fsck_errors=len(errors),
        )
        self._update_report(validation=validation)
        self.add_problems(
            *comparison.examples, *(f"fsck: {finding.subject}: {finding.detail}" for finding in errors[:_FINDINGS_MAX])
        )
