"""Health findings, metrics and dashboard rows for directory quotas, and the paths that name them."""

from collections.abc import Iterator
from typing import Final

import attrs

from dwd.model.display import shown_bytes
from dwd.model.errors import DwError
from dwd.model.escaping import shown_name
from dwd.statemachine.namespace.locate import directory_paths
from dwd.statemachine.namespace.shared_quotas import owned
from dwd.statemachine.schema.records import QuotaRecord
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews
from dwd.system.runtime.background import run_periodic
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.quotas import QuotaRow
from dwd.wire.health import Symptom
from dwd.wire.metric import SERIES_MAX, Reading

_NEARLY_FULL_PERCENT: Final = 90
_LISTED_MAX: Final = 16  # findings and dashboard rows; the fullest quotas are listed
_POLL_S: Final = 1.0
_PATH_POLLS: Final = 60  # how long a renamed directory may be reported under its old path


@attrs.define(eq=False)
class QuotaMonitor:
    """The reports on a node's view of the quotas."""

    _metadata: Metadata
    _views: ReadViews
    _paths: dict[int, str] = attrs.field(factory=dict, init=False)  # by quota id

    async def run(self) -> None:
        """Keep the paths up to date, until cancelled."""
        age = 0

        async def step() -> None:
            nonlocal age
            age += 1
            quotas = {quota.id for quota in owned(self._metadata.state)}
            if quotas and (age >= _PATH_POLLS or not quotas <= self._paths.keys()):
                age = 0
                await self.refresh_paths()

        await run_periodic("quota-paths", _POLL_S, step, retry_on=DwError)

    async def refresh_paths(self) -> None:
        """Read the current path of every quota."""
        self._paths = await self._views.request(_read_paths) if self._metadata.state.quotas.by_id else {}

    def path(self, quota: QuotaRecord) -> str:
        """Return the escaped path of a quota's directory, as of the last refresh."""
        return self._paths.get(quota.id, f"inode {quota.directory}")

    def row(self, quota: QuotaRecord) -> QuotaRow:
        """Return a quota as `dwd quota ls` lists it."""
        return QuotaRow(
            path=self.path(quota),
            used_bytes=quota.total_bytes,
            limit_bytes=quota.bytes_max or None,
            used_inodes=quota.total_inodes,
            limit_inodes=quota.inodes_max or None,
            scanning=quota.unscanned > 0 or quota.id in self._metadata.state.quotas.pending,
        )

    def fullest_rows(self) -> tuple[QuotaRow, ...]:
        """Return the fullest quotas whose paths are known."""
        return tuple(self.row(quota) for quota in self._fullest() if quota.id in self._paths)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each quota that is nearly full."""
        for quota in self._fullest():
            if _percent(quota) >= _NEARLY_FULL_PERCENT:
                path, usage = self.path(quota), _usage(quota)
                unnamed = f"the quota of directory {quota.directory} is {usage}"
                yield Symptom(
                    health.QUOTA_FULL, f"quota {quota.id}", f"the quota of {path} is {usage}", unnamed=unnamed
                )

    def readings(self) -> Iterator[Reading]:
        """Yield the usage and the limits of the fullest quotas whose paths are known."""
        named = [
            ((self._paths[quota.id],), quota) for quota in self._fullest(SERIES_MAX - 1) if quota.id in self._paths
        ]
        yield Reading(metrics_node.QUOTA_USED_BYTES, {path: quota.total_bytes for path, quota in named})
        yield Reading(
            metrics_node.QUOTA_LIMIT_BYTES, {path: quota.bytes_max for path, quota in named if quota.bytes_max}
        )
        yield Reading(metrics_node.QUOTA_USED_INODES, {path: quota.total_inodes for path, quota in named})
        yield Reading(
            metrics_node.QUOTA_LIMIT_INODES, {path: quota.inodes_max for path, quota in named if quota.inodes_max}
        )

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's rows."""
        for quota in self._fullest():
            is_ok = _percent(quota) < _NEARLY_FULL_PERCENT
            yield ProtectionRow(subject=f"quota {self.path(quota)}", ok=is_ok, last_success=None, detail=_usage(quota))

    def _fullest(self, count: int = _LISTED_MAX) -> list[QuotaRecord]:
        return sorted(owned(self._metadata.state), key=_percent, reverse=True)[:count]


def _read_paths(state: State, progress: QueryProgressCallback) -> dict[int, str]:
    projects = {quota.directory: quota.id for quota in owned(state)}
    return {projects[number]: shown_name(path) for number, path in directory_paths(state, projects, progress).items()}


def _percent(quota: QuotaRecord) -> int:
    pairs = ((quota.total_bytes, quota.bytes_max), (quota.total_inodes, quota.inodes_max))
    return max((100 * used // limit for used, limit in pairs if limit), default=0)


def _usage(quota: QuotaRecord) -> str:
    size = shown_bytes(quota.total_bytes) + (f" of {shown_bytes(quota.bytes_max)}" if quota.bytes_max else "")
    inodes = f"{quota.total_inodes:,} of {quota.inodes_max:,}" if quota.inodes_max else f"{quota.total_inodes:,}"
    return f"{_percent(quota)}% used: {size}, {inodes} inodes"
