"""The comparison of recovered states with the shards that have survived, one group at a time. Blocks."""

from collections.abc import Callable, Iterable
from functools import cached_property
from itertools import chain

import attrs
from msgspec.structs import replace

from dwd.daemon.recovery.recovered_state import RecoveredState
from dwd.model.ids import Epoch
from dwd.operations.backup.io.bounded import DigestSet
from dwd.storage.bricks.io.shard_survey import ShardSurvey
from dwd.wire.admin.recovery import DAMAGED_FILES_MAX, RecoverReport


@attrs.define(eq=False)
class DataCheck:
    """What the states that have been added refer to, and what they lack."""

    _survey: ShardSurvey
    _known: DigestSet  # the ids of their segments
    _total: int = 0
    _files: list[str] = attrs.Factory(list)
    _snapshots: dict[str, None] = attrs.Factory(dict)

    @cached_property
    def _highest_epoch(self) -> Epoch:
        return self._survey.highest_epoch()

    def add(self, recovered: RecoveredState, in_volume: Callable[[str], str] = str) -> None:
        """Update a state from the bricks and flush it. `in_volume` converts its paths to those of the volume."""
        state = recovered.state
        recovered.follow_migration(self._survey)
        recovered.follow_moved_shards(self._survey)
        recovered.skip_used_numbers(self._highest_epoch)
        recovered.flush(state.index)
        total, files, snapshots = recovered.damaged_files(self._survey, DAMAGED_FILES_MAX - len(self._files))
        self._total += total
        self._files += map(in_volume, files)
        self.add_snapshots(snapshots)
        for segment in chain(state.segments(b"S"), state.segments(b"G")):
            self._known.add(segment.id.to_bytes(8))

    def add_snapshots(self, names: Iterable[str]) -> None:
        """Note snapshots that are damaged."""
        self._snapshots |= dict.fromkeys(names)

    def finish(self, report: RecoverReport) -> RecoverReport:
        """Set aside the shards that no state knows, unless this is a dry run, and complete the report."""
        unknown = self._survey.quarantine(lambda segment: segment.to_bytes(8) in self._known, dry_run=report.dry_run)
        return replace(
            report,
            damaged_files_total=self._total,
            damaged_files=tuple(sorted(self._files)),
            damaged_snapshots=tuple(self._snapshots),
            shards_set_aside=unknown,
        )
