"""Dispatch of applied commands to local services, on every node and regardless of who proposed them."""

from collections.abc import Callable

import attrs

from dwd.model.ids import NodeId
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    CloseSession,
    Command,
    ExpireLocks,
    MakeNodes,
    OpenScopedSession,
    OpenSession,
    PutBrick,
    PutLocks,
    PutNode,
    RaiseVersion,
    Reap,
    RecallLeases,
    RenewLocks,
    ReturnLeases,
    RevokeLeases,
    SuspendSession,
    UseToken,
)
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.partition_commands import (
    ActivatePartition,
    CancelExport,
    EndBarrier,
    FreezePartition,
    SyncGroup,
)
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.region_commands import CreateRegionGroup, DissolveRegionGroup, JoinRegionGroup, PutRegion
from dwd.storage.bricks.roster import BrickRoster
from dwd.storage.files import write_fences
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker


@attrs.define(eq=False)
class ApplyEventDispatcher:
    """An observer called after each applied command, in order. Its callbacks must not block."""

    mounts: Mounts
    orphans: OrphanTracker
    roster: BrickRoster
    nodes_changed: Callable[[], None]
    authority_changed: Callable[[], None]
    regions_changed: Callable[[], None]
    gained_session: Callable[[NodeId], None]

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Notify the services affected by a command."""
        self.mounts.invalidator.end()
        if not isinstance(outcome, Done):
            if type(command.operation) is MakeNodes:  # it may have fenced its session
                self.mounts.recalling.wake()
            return
        self.mounts.recalling.applied()
        if outcome.orphans:
            self.mounts.orphaned(outcome.orphans, command.session)
        if type(command.operation) in _WATCHED:
            self._dispatch(command)

    def _dispatch(self, command: Command) -> None:  # noqa: C901, PLR0912, PLR0915 - one case per command
        match command.operation:
            case Reap(numbers=numbers):
                self.orphans.gone(numbers)
            case OpenSession(session=session, node=node, daemon=False):
                self.gained_session(node)
                self.mounts.attached(session)
            case CloseSession(session=session):
                self.mounts.closed(session)
                self.mounts.locks.changed()
                self.mounts.recalling.wake()
            case RecallLeases() | RevokeLeases() | EndBarrier():
                self.mounts.recalling.wake()
            case ReturnLeases():
                self.mounts.recalling.record_activity(command.session)
            case PutLocks(number=number):
                self.mounts.locks.changed(number, command.session)
            case RenewLocks() | ExpireLocks():
                self.mounts.locks.changed()
            case RaiseVersion():
                self.mounts.announce_version()
            case ActivatePartition() | CancelExport() | FreezePartition():
                self.mounts.reload()  # the orphans, locks and sessions have changed
                self.mounts.locks.changed()
            case SyncGroup():
                self.mounts.announce_version()
                self.roster.call()
                self.nodes_changed()
            case PutDocument(kind=write_fences.KIND):
                self.mounts.fences.reload()
            case PutDocument(kind=keys.TRASH_SETTINGS):
                self.mounts.announce_trash()
            case PutBrick():
                self.roster.call()
            case PutNode() | UseToken():
                self.nodes_changed()
            case BeginRotation() | AdvanceRotation():
                self.authority_changed()
            case CreateRegionGroup() | JoinRegionGroup() | DissolveRegionGroup() | PutRegion():
                self.mounts.recalling.wake()
                self.regions_changed()
            case _:
                pass

    def replaced(self) -> None:
        """Notify all services that the entire state was replaced."""
        self.mounts.reload()
        self.mounts.locks.changed()
        self.mounts.announce_version()
        self.mounts.announce_trash()
        self.roster.call()
        self.nodes_changed()
        self.authority_changed()
        self.regions_changed()


_WATCHED = frozenset(
    {Reap, OpenSession, CloseSession, PutBrick, PutNode, UseToken, BeginRotation, AdvanceRotation, RaiseVersion}
    | {CreateRegionGroup, JoinRegionGroup, DissolveRegionGroup, PutRegion, RecallLeases, RevokeLeases, ReturnLeases}
    | {PutDocument, SuspendSession, OpenScopedSession, EndBarrier}
    | {PutLocks, RenewLocks, ExpireLocks, ActivatePartition, CancelExport, FreezePartition, SyncGroup}
)
