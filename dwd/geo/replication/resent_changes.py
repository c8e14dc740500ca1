"""Changes that a mount sends again after reconnecting, and that a former primary region may have applied.

A new primary can have such a change without its outcome. The daemon that first forwarded the change knows not to
repeat it there, but that knowledge is lost with the daemon.
"""

from collections.abc import Callable
from typing import Final

from dwd.model.ids import RequestNumber, SessionId
from dwd.model.region import GeoLevel, RealmId, RegionId
from dwd.statemachine.geo.realms import touched
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Shippable, StoreData
from dwd.statemachine.schema.state import State

_CLOCK_SKEW_NS: Final = 2 * 10**9  # between a mount and this node
_REQUEST_AGE_NS: Final = 60 * 10**9  # assumed for a change without a timestamp: twice a mount's default timeout


class ResentChanges:
    """One node's record of reconnected mounts and replaced primaries. `clock` returns ns since 1970."""

    def __init__(self, state: State, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._first_new: dict[SessionId, RequestNumber] = {}
        self._primaries: dict[RealmId, RegionId] = {}
        self._replaced_at: dict[RealmId, int] = {}
        self.observe(state)

    def connected(self, session: SessionId, next_request: RequestNumber) -> None:
        """Record that a mount may have sent its earlier requests on another connection."""
        self._first_new[session] = next_request

    def closed(self, session: SessionId) -> None:
        """Forget a session."""
        self._first_new.pop(session, None)

    def includes(self, session: SessionId, request: RequestNumber) -> bool:
        """Return whether a request is older than its connection."""
        return request < self._first_new.get(session, 0)

    def observe(self, state: State) -> None:
        """Record the current time for each realm whose remote primary has been replaced since the previous call."""
        before = self._primaries
        self._primaries = {realm.id: realm.primary for realm in region_rows.realms(state).values() if realm.forwards}
        for realm, primary in before.items():
            if realm not in self._primaries:
                self._replaced_at.pop(realm, None)
            elif primary not in {self._primaries[realm], state.volume.region}:
                self._replaced_at[realm] = self._clock()

    def predates_primary(self, state: State, operation: Shippable) -> bool:
        """Return whether an append or a namespace change may have been made before its realm's primary was replaced."""
        self.observe(state)  # an installed snapshot changes realms without a command
        realms = {region_rows.realm_of(state, number) for number in touched(operation)} & self._replaced_at.keys()
        if isinstance(operation, StoreData):
            made_at = min((file.mtime or 0 for file in operation.files), default=0) - _CLOCK_SKEW_NS
        else:  # at level eventual, the mount may have reported success, so the change must not fail
            realms = {realm for realm in realms if region_rows.realms(state)[realm].level is not GeoLevel.EVENTUAL}
            made_at = self._clock() - _REQUEST_AGE_NS
        return any(made_at < self._replaced_at[realm] for realm in realms)
