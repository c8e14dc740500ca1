"""What the health commands learn about the data before they answer, so that no node reports `ok` out of ignorance."""

from collections.abc import Sequence
from typing import Final

import attrs
import msgspec
import trio

from dwd.model.errors import DwError, NotLeader
from dwd.monitoring.health import Health
from dwd.monitoring.status import StatusService
from dwd.monitoring.symptoms import healing_symptoms
from dwd.storage.maintenance.healing import QUICK_SCAN_S
from dwd.wire import health
from dwd.wire.admin.health import HEALTH_DETAIL, HealthDetailReport
from dwd.wire.admin.protection import HEAL_STATUS
from dwd.wire.admin.protocol import decode_report
from dwd.wire.health import Symptom

_LEADER_S_MAX: Final = QUICK_SCAN_S + 2.0
_RETRY_S: Final = 0.1
_NO_ARGUMENTS: Final = msgspec.msgpack.encode({})
_LEADER_CODES: Final = frozenset(
    code.name
    for code in (
        *(health.SCAN_INCOMPLETE, health.SEGMENTS_LOST, health.ZERO_MARGIN, health.DEGRADED, health.DAMAGED),
        *(health.AT_FALLBACK, health.DATA_ON_ONE_NODE, health.SINGLE_COPY, health.GROUP_DEGRADED, health.REPAIR_LATE),
        *(health.REGION_AWAY, health.REGION_REMOVED, health.REGION_LAGS, health.REGION_OUT_OF_SYNC),
        *(health.REGION_DIFFERS, health.REGION_FORKED, health.NODE_CLONED, health.UNKNOWN_SHARDS),
    )
)


@attrs.frozen
class DataRisks:
    """Access from any node to the findings that only the leader can make."""

    _status: StatusService
    _health: Health

    async def for_follower(self) -> HealthDetailReport:
        """Return the leader's findings. Raises NotLeader."""
        if self._status.consensus.leads:
            await self._status.healer.wait_for_quick_scan()
        if not self._status.consensus.leads:
            raise NotLeader(f"node {self._status.consensus.node_id} is not the leader")
        return self._health.detail()

    async def collect(self) -> Sequence[Symptom]:
        """Return the symptoms to add to this node's own. The leader has none, but waits briefly for a running scan."""
        consensus, cause = self._status.consensus, "it did not reply in time"
        with trio.move_on_after(_LEADER_S_MAX):
            while not consensus.leads:
                try:
                    return await self._from_leader()
                except DwError as failure:
                    cause = str(failure)
                if any(symptom.code in {health.NO_LEADER, health.NODE_REMOVED} for symptom in self._status.symptoms()):
                    return ()
                await trio.sleep(_RETRY_S)
        if consensus.leads:
            await self._status.healer.wait_for_quick_scan()
        if consensus.leads:
            return ()
        return (Symptom(health.SCAN_INCOMPLETE, "leader", f"only the leader knows the state of the data: {cause}"),)

    async def _from_leader(self) -> Sequence[Symptom]:
        try:
            reply = await self._status.call_leader(HEALTH_DETAIL.name, _NO_ARGUMENTS)
        except NotLeader:  # also the reply of release 0.3.0 and earlier to this command
            reply = await self._status.call_leader(HEAL_STATUS.name, _NO_ARGUMENTS)
            healing = decode_report(HEAL_STATUS, msgspec.Raw(reply)).healing
            symptoms = tuple(healing_symptoms(healing))
            if healing.state == "healing" and not symptoms:
                raise NotLeader("its scan is not finished") from None
            return symptoms
        return tuple(
            Symptom(health.CODES[finding.code], finding.subject, finding.evidence, finding.count)
            for finding in decode_report(HEALTH_DETAIL, msgspec.Raw(reply)).findings
            if finding.code in _LEADER_CODES and not finding.muted
        )
