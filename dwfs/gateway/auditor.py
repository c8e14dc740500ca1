"""The delivery of the gateway's audit events to the daemon, in batches from a bounded queue.

A batch is sent again until the daemon confirms that it is durable, so a restart of the daemon can record an event
twice. Events that do not fit in the queue are counted, and the daemon records the count.
"""

import logging
import os
import time
from collections import deque
from typing import Final

import attrs
import msgspec
import trio

from dwd.model.errors import Overloaded, Unreachable, UpgradeBlocked
from dwd.model.throttle import Throttle
from dwd.model.units import KIB, MIB
from dwd.system.host.admin_client import AdminClient
from dwd.system.runtime.background import Attempt, run_loop
from dwd.wire.admin.audit import AUDIT_SUBMIT, OK, AuditSubmitRequest, GatewayEvent
from dwd.wire.admin.protocol import CALL_BYTES_MAX, Failed, UnknownAdminCommand

QUEUED_BYTES_MAX: Final = 8 * MIB  # as encoded: about 40,000 ordinary events
PATH_BYTES_MAX: Final = 4 * KIB + 1  # longer than any valid path, and short enough that an event fits in a call
_BATCH_BYTES_MAX: Final = CALL_BYTES_MAX - 256
_GATHER_S: Final = 0.25
_RETRY_S: Final = 0.25
_DURABLE_S_MAX: Final = 10.0
_STOP_S_MAX: Final = 2.0

log = logging.getLogger("dwfs.gateway")


def now_ms() -> int:
    """Return the time of an event that happens now."""
    return time.time_ns() // 1_000_000


@attrs.define(eq=False)
class _Receipt:
    done: trio.Event = attrs.field(factory=trio.Event)
    is_recorded: bool = False


class Auditor:
    """The audit events of one gateway, and the throttling that the daemon derives from them."""

    def __init__(self, admin: AdminClient) -> None:
        self.throttle = Throttle()  # on trio's clock
        self._admin = admin
        self._queue: deque[tuple[GatewayEvent, int, _Receipt | None]] = deque()
        self._bytes = self._dropped = self._awaited = 0
        self._filled, self._urgent = trio.Event(), trio.Event()
        self._problem = ""

    def record(self, event: GatewayEvent) -> None:
        """Queue an event without waiting."""
        if not self._put(event, None):
            self._dropped += 1
            if self._dropped == 1:
                log.warning(
                    "dropping audit events, because the queue is full: %s", self._problem or "the daemon is slow"
                )

    async def record_durably(self, event: GatewayEvent) -> None:
        """Return once the daemon has synced an event. After an error, it may still be recorded later.

        Raises:
            Overloaded, Unreachable: the queue is full, or the daemon did not confirm the event in time.
            UpgradeBlocked: the cluster version has no audit log.
        """
        receipt = _Receipt()
        if not self._put(event, receipt):
            raise Overloaded("too many audit events are waiting for the daemon")
        with trio.move_on_after(_DURABLE_S_MAX):
            await receipt.done.wait()
        if not receipt.done.is_set():
            raise Unreachable(f"the audit log cannot be written: {self._problem or 'the daemon did not respond'}")
        if not receipt.is_recorded:
            raise UpgradeBlocked("this volume has no audit log yet; run `dwd upgrade finalize` first")

    async def record_failure(self, event: GatewayEvent) -> None:
        """Queue a failed authentication, and wait briefly so that any throttling applies to the next attempt."""
        receipt = _Receipt()
        if self._problem or not self._put(event, receipt):
            self.record(event)
            return
        with trio.move_on_after(1):
            await receipt.done.wait()

    async def run(self) -> None:
        """Send events until cancelled."""
        self.record(_lifecycle("gateway start"))
        self._urgent.set()  # the reply has the current blocks
        await run_loop("audit-submit", self._send_gathered)

    async def _send_gathered(self) -> None:
        while not (self._queue or self._dropped):
            self._filled = trio.Event()
            await self._filled.wait()
        if self._bytes < _BATCH_BYTES_MAX and not self._awaited:
            with trio.move_on_after(_GATHER_S):
                await self._urgent.wait()
        self._urgent = trio.Event()
        if not await self._send():
            await trio.sleep(_RETRY_S)

    async def drain(self) -> None:
        """Wait briefly for run() to send the last events. A start without a stop in the log reveals a loss."""
        receipt = _Receipt()
        with trio.move_on_after(_STOP_S_MAX):
            if self._put(_lifecycle("gateway stop"), receipt):
                await receipt.done.wait()
        if lost := sum(event.kind != "system" for event, _, _ in self._queue) + self._dropped:
            log.warning("%d audit events were not delivered to the daemon: %s", lost, self._problem)

    def _put(self, event: GatewayEvent, receipt: _Receipt | None) -> bool:
        size = len(msgspec.msgpack.encode(event))
        if size > _BATCH_BYTES_MAX or self._bytes + size > QUEUED_BYTES_MAX:
            return False
        self._queue.append((event, size, receipt))
        self._bytes += size
        self._filled.set()
        if receipt is not None:
            self._awaited += 1
            self._urgent.set()
        return True

    async def _send(self) -> bool:
        events, total, dropped = [], 0, self._dropped
        for event, size, _ in self._queue:
            if total + size > _BATCH_BYTES_MAX:
                break
            events.append(event)
            total += size
        with Attempt("audit-submit") as attempt:
            reply = await self._admin.call(AUDIT_SUBMIT, AuditSubmitRequest(events=tuple(events), dropped=dropped))
            if isinstance(reply, Failed) and reply.code != UnknownAdminCommand.code:  # an older daemon has no log
                raise Unreachable(reply.message)
        if attempt.failure is not None:
            self._problem = str(attempt.failure)
            return False
        self._problem, self._bytes, self._dropped = "", self._bytes - total, self._dropped - dropped
        for principal, source, left_s in () if isinstance(reply, Failed) else reply.blocks:
            self.throttle.block(principal, source, trio.current_time() + left_s)
        for _ in events:
            if (receipt := self._queue.popleft()[2]) is not None:
                self._awaited -= 1
                receipt.is_recorded = not isinstance(reply, Failed) and reply.recorded
                receipt.done.set()
        return True


def _lifecycle(action: str) -> GatewayEvent:
    return GatewayEvent(now_ms(), "system", "gateway", action, OK, detail={"pid": str(os.getpid())})
