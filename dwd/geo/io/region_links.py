"""Links to remote regions: a control connection and a bulk data connection to any one node of each.

A link is opened on first use and then kept. It is replaced when the region's addresses or CA change, which can happen
at any time. Requests are compressed when that pays off and the peer supports it.

File data can saturate a slow link for minutes. It uses its own connection so that votes, acknowledgments and commands
do not queue behind it.
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import BASELINE
from dwd.model.errors import DwError, RegionNotTrusted, Unreachable
from dwd.model.ids import NodeId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import RegionId
from dwd.model.silence import SilenceDetector, Verdict
from dwd.statemachine.schema.records import RegionRecord
from dwd.system.net.peer_connections import RpcConnection
from dwd.system.net.peer_dialer import CONNECT_S_MAX, REDIAL_PAUSE_S, REDIAL_S, PeerEndpoint
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki.credentials import Credentials, RegionCredentials
from dwd.system.runtime.background import run_loop
from dwd.wire.peer_checks import check_region_reply
from dwd.wire.peer_messages import PeerReply, Purpose, decode_peer_reply, encode_peer
from dwd.wire.region_messages import (
    COMPRESS_INLINE_BYTES,
    COMPRESSION_SINCE,
    AskFeed,
    AskSessions,
    BeginSync,
    CompressedReply,
    FetchFiles,
    FetchSegment,
    PackedRequest,
    RegionRequest,
    StoreThere,
    pack_request,
    unpack_reply,
)

_ANY: Final = NodeId(0)  # any node of the region
_JOINING_S_MAX: Final = 10.0  # for this long, the peer of a new link may still be joining the group
_PROBE: Final = AskSessions(())  # changes nothing, and succeeds only if the node can reach its leader
_PROBE_PERIOD_S: Final = 1.0
_PROBE_LATE_S: Final = 2.0
_PROBE_TIMEOUT_S: Final = 30.0
_REDIAL_REPLY_S: Final = 3.0


class _RegionNodeConnection(RpcConnection):
    """A connection to one node of a remote region."""

    purpose = Purpose.REGION
    payload_max = SEGMENT_BYTES_MAX
    refused_s = 2.0  # the region does not know this one yet, or has paused it
    sends_traces = False  # traces stay within a region: remote regions do not accept trace envelopes

    def __init__(self, peer: PeerEndpoint, credentials: Credentials) -> None:
        super().__init__(peer, credentials, version=lambda: BASELINE)  # each region has its own cluster version

    async def probe(self, late_s: float) -> PeerReply | DwError | None:
        """Return the outcome of a probe, or None if it is late."""
        sender, receiver = trio.open_memory_channel[PeerReply | DwError](1)
        self.call(_PROBE, lambda reply, _: sender.send_nowait(reply), _PROBE_TIMEOUT_S)
        with trio.move_on_after(late_s):
            return await receiver.receive()
        return None


class _RegionControlConnection(_RegionNodeConnection):
    """The control connection to a region. Each attempt uses the region's next address."""

    def __init__(self, addresses: Collection[str], credentials: RegionCredentials) -> None:
        self._addresses = deque(addresses)  # the next one first, and the current one last
        self._has_alternatives = len(addresses) > 1
        self._bulk: _RegionNodeConnection | None = None
        self._created_at = trio.current_time()
        super().__init__(self._next(), credentials)

    def _next(self) -> PeerEndpoint:
        self._addresses.rotate(-1)
        return PeerEndpoint(_ANY, self._addresses[-1])

    async def _use_until_broken(self, stream: TlsStream) -> None:
        """Run the bulk connection for as long as this one, whose short calls detect a dead link sooner."""
        async with trio.open_nursery() as nursery:
            self._bulk = _RegionNodeConnection(self.peer, self._credentials)
            nursery.start_soon(self._bulk.run)
            if self._has_alternatives:
                nursery.start_soon(run_loop, "region-probe", self._leave_silent_node)
            await super()._use_until_broken(stream)
            nursery.cancel_scope.cancel()

    async def _leave_silent_node(self) -> None:
        """Switch nodes if requests wait for one that is silent or has no leader. Neither closes its connections."""
        received_at = self.received_at
        await trio.sleep(_PROBE_PERIOD_S)
        if self.received_at != received_at or not (self.is_busy or (self._bulk is not None and self._bulk.is_busy)):
            return
        detector = SilenceDetector(trio.current_time(), _PROBE_LATE_S)
        if isinstance(await self.probe(_PROBE_LATE_S), Unreachable):
            detector.record_failure(trio.current_time())
        probed_at = trio.current_time()

        def verdict() -> Verdict:
            detector.record_progress(self.received_at)
            return detector.verdict(probed_at)  # later silence needs a probe of its own

        for position, address in enumerate(list(self._addresses)[:-1]):
            if verdict() is Verdict.SEARCH and await self._answers(address):
                detector.record_alternative(probed_at)
            if verdict() is Verdict.LEAVE:
                self._addresses.rotate(-position)
                self._break()
                return

    async def _answers(self, address: str) -> bool:
        connection = _RegionNodeConnection(PeerEndpoint(_ANY, address), self._credentials)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run)
            reply = await connection.probe(2 * _PROBE_LATE_S)  # including the handshake
            nursery.cancel_scope.cancel()
        return reply is not None and not isinstance(reply, Unreachable)

    @property
    def received_at(self) -> float:
        """The time when data last arrived on either connection.

        Replies can be delayed by incoming bulk data, and that must not cause a disconnect.
        """
        return max(super().received_at, 0.0 if self._bulk is None else self._bulk.received_at)

    def connection_for(self, request: RegionRequest) -> _RegionNodeConnection:
        """Return the connection for a request. Bulk requests use this one while the bulk connection is down."""
        bulk = self._bulk
        if isinstance(request, FetchSegment | FetchFiles | StoreThere) and bulk is not None and bulk.problem is None:
            return bulk
        return self

    def retry_if_joining(self) -> bool:
        """Reconnect at once if the region may have refused only because it had not finished joining."""
        if not isinstance(self.refusal, RegionNotTrusted) or trio.current_time() > self._created_at + _JOINING_S_MAX:
            return False
        self.problem = None  # calls wait for the attempt
        self.wake()
        return True

    def try_another(self) -> None:
        """Switch to another node, because the current one is cut off from the rest of its region."""
        if self._has_alternatives:
            self._break()


@attrs.define(eq=False)
class _Link:
    connection: _RegionControlConnection
    known_by: tuple[object, ...]
    shown: object  # this node's client TLS context when the link was created; renewal replaces the context
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)


class RegionLinks:
    """This node's links to all remote regions. `find` returns a region's current record."""

    def __init__(self, credentials: Credentials, find: Callable[[RegionId], RegionRecord | None]) -> None:
        self._credentials = credentials
        self._find = find
        self._links: dict[RegionId, _Link] = {}
        self._nursery: trio.Nursery | None = None
        self._started = trio.Event()

    async def run(self) -> None:
        """Maintain the links until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._started.set()
            await trio.sleep_forever()

    def close_removed(self) -> None:
        """Close the links to removed regions, which would retry forever an address that may be reused."""
        for region in list(self._links):
            record = self._find(region)
            if record is None or not record.is_present:
                self._links.pop(region).scope.cancel()

    async def request(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request to a region and return the reply and its payload.

        Raises:
            Unreachable: the connection failed or the request timed out.
            NotTrusted: the peer is not in that region, or does not trust this one.
            BadRequest: the reply is invalid.
            Refusal, Fault: an error from the remote region.
        """
        replied = trio.Event()
        replies: list[tuple[PeerReply | DwError, bytes]] = []

        def done(reply: PeerReply | DwError, payload: bytes) -> None:
            replies.append((reply, payload))
            replied.set()

        await self._started.wait()  # the daemon may still be starting
        connection = self._connection(region)
        is_retry = connection.retry_if_joining()
        if connection.refusal is not None and not is_retry:
            raise connection.refusal
        compressed = await _compress(request) if connection.protocol >= COMPRESSION_SINCE else None
        deadline = trio.current_time() + timeout_s  # a failure after this may be due to a slow link, not to the node
        connection.connection_for(request).call(request if compressed is None else compressed, done, timeout_s)
        await replied.wait()
        if is_retry and connection.refusal is not None:
            raise connection.refusal
        reply, payload = replies[0]
        if isinstance(reply, CompressedReply):
            body, payload = await _decompress(reply)
            reply = connection.checked(decode_peer_reply(body), payload)
        if (
            isinstance(reply, Unreachable)
            and isinstance(request, AskFeed | BeginSync)
            and trio.current_time() < deadline
        ):
            connection.try_another()
        if isinstance(reply, DwError):
            raise reply
        check_region_reply(reply)
        return reply, payload

    async def redial(self, region: RegionId) -> bool:
        """Dial a region for some seconds, despite earlier failures. Return whether a node with a leader answers."""
        await self._started.wait()
        record = self._find(region)
        if record is None or not record.addresses or not record.ca_certificates:
            return False
        deadline = trio.current_time() + REDIAL_S + (len(record.addresses) - 1) * CONNECT_S_MAX
        while trio.current_time() < deadline:
            connection = self._connection(region)
            if not connection.is_up:
                connection.wake()
            else:
                try:
                    await self.request(region, _PROBE, _REDIAL_REPLY_S)  # a timeout closes a half-open connection
                except Unreachable:
                    connection.try_another()
                except DwError:
                    return True  # a refusal is an answer
                else:
                    return True
            await trio.sleep(REDIAL_PAUSE_S)
        return False

    def _connection(self, region: RegionId) -> _RegionControlConnection:
        record = self._find(region)
        if record is None or not record.addresses or not record.ca_certificates or self._nursery is None:
            raise Unreachable(f"no address or CA certificate is known for region {region}")
        known_by = (record.addresses, record.ca_certificates, record.volume)
        link = self._links.get(region)
        if link is None or link.known_by != known_by or link.shown is not self._credentials.client:
            if link is not None:
                link.scope.cancel()
            credentials = RegionCredentials(self._credentials, record.volume, record.ca_certificates)
            link = _Link(_RegionControlConnection(record.addresses, credentials), known_by, self._credentials.client)
            self._links[region] = link
            self._nursery.start_soon(self._run_link, link)
        return link.connection

    async def _run_link(self, link: _Link) -> None:
        with link.scope:
            await link.connection.run()


async def _compress(request: RegionRequest) -> PackedRequest | None:
    body = encode_peer(request)
    if len(body) < COMPRESS_INLINE_BYTES:
        return pack_request(body)
    return await trio.to_thread.run_sync(pack_request, body)


async def _decompress(reply: CompressedReply) -> tuple[bytes, bytes]:
    if len(reply.packed) < COMPRESS_INLINE_BYTES:
        return unpack_reply(reply)
    return await trio.to_thread.run_sync(unpack_reply, reply)
