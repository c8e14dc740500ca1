"""Links to remote regions: a control connection and a bulk data connection to any one node of each.

A link is opened on first use and then kept. It is replaced when the region's addresses or CA change, which can happen
at any time. Requests are compressed when that pays off and the peer supports it.

File data can saturate a slow link for minutes. It uses its own connection so that votes, acknowledgments and commands
do not queue behind it.
"""

from collections.abc import Callable, Collection
from itertools import cycle
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import NodeId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import RegionId
from dwd.net.peer_connections import RpcConnection
from dwd.net.peer_dialer import PeerEndpoint
from dwd.net.tls_stream import TlsStream
from dwd.security.pki.credentials import Credentials, RegionCredentials
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire.peer_checks import check_region_reply
from dwd.wire.peer_messages import PeerReply, Purpose, decode_peer_reply, encode_peer
from dwd.wire.region_messages import (
    PACKED_AT_ONCE_BYTES,
    PACKED_SINCE,
    AskFeed,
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


class _RegionNodeConnection(RpcConnection):
    """A connection to one node of a remote region."""

    purpose = Purpose.REGION
    payload_max = SEGMENT_BYTES_MAX
    refused_s = 2.0  # the region does not know this one yet, or has paused it
    tells_traces = False  # traces stay within a region: remote regions do not accept trace envelopes


class _RegionControlConnection(_RegionNodeConnection):
    """The control connection to a region. Each attempt uses the region's next address."""

    def __init__(self, addresses: Collection[str], credentials: RegionCredentials) -> None:
        self._addresses = cycle(addresses)
        self._has_others = len(addresses) > 1
        self._beside: _RegionNodeConnection | None = None
        super().__init__(self._next(), credentials)

    def _next(self) -> PeerEndpoint:
        return PeerEndpoint(_ANY, next(self._addresses))

    async def _use_until_it_breaks(self, stream: TlsStream) -> None:
        """Run the bulk connection for as long as this one, whose short calls detect a dead link sooner."""
        async with trio.open_nursery() as nursery:
            self._beside = _RegionNodeConnection(self.whom, self._credentials)
            nursery.start_soon(self._beside.run)
            await super()._use_until_it_breaks(stream)
            nursery.cancel_scope.cancel()

    @property
    def heard(self) -> float:
        """The time when data last arrived on either connection.

        Replies can be delayed by incoming bulk data, and that must not cause a disconnect.
        """
        return max(super().heard, 0.0 if self._beside is None else self._beside.heard)

    def carrier_of(self, request: RegionRequest) -> _RegionNodeConnection:
        """Return the connection for a request. Bulk requests use this one while the bulk connection is down."""
        beside = self._beside
        if (
            isinstance(request, FetchSegment | FetchFiles | StoreThere)
            and beside is not None
            and beside.problem is None
        ):
            return beside
        return self

    def try_another(self) -> None:
        """Switch to another node, because the current one is cut off from the rest of its region."""
        if self._has_others:
            self._break()


@attrs.define(eq=False)
class _Link:
    line: _RegionControlConnection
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
        self._begun = trio.Event()

    async def run(self) -> None:
        """Maintain the links until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._begun.set()
            await trio.sleep_forever()

    def end_those_to_removed(self) -> None:
        """Close the links to removed regions, which would retry forever an address that may be reused."""
        for region in list(self._links):
            record = self._find(region)
            if record is None or not record.is_present:
                self._links.pop(region).scope.cancel()

    async def ask(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request to a region and return the reply and its payload.

        Raises:
            Unreachable: the connection failed or the request timed out.
            NotTrusted: the peer is not in that region, or does not trust this one.
            BadRequest: the reply is invalid.
            Refusal, Fault: an error from the remote region.
        """
        answered = trio.Event()
        answers: list[tuple[PeerReply | DwError, bytes]] = []

        def done(answer: PeerReply | DwError, payload: bytes) -> None:
            answers.append((answer, payload))
            answered.set()

        await self._begun.wait()  # the daemon may still be starting
        line = self._line(region)
        if line.refusal is not None:
            raise line.refusal
        packed = await _packed(request) if line.protocol >= PACKED_SINCE else None
        late = trio.current_time() + timeout_s  # a failure after this may be due to a slow link, not to the node
        line.carrier_of(request).call(request if packed is None else packed, done, timeout_s)
        await answered.wait()
        answer, payload = answers[0]
        if isinstance(answer, CompressedReply):
            body, payload = await _unpacked(answer)
            answer = line.checked(decode_peer_reply(body), payload)
        if isinstance(answer, Unreachable) and isinstance(request, AskFeed | BeginSync) and trio.current_time() < late:
            line.try_another()
        if isinstance(answer, DwError):
            raise answer
        check_region_reply(answer)
        return answer, payload

    def _line(self, region: RegionId) -> _RegionControlConnection:
        record = self._find(region)
        if record is None or not record.addresses or not record.authority or self._nursery is None:
            raise Unreachable(f"no address or CA certificate is known for region {region}")
        known_by = (record.addresses, record.authority, record.volume)
        link = self._links.get(region)
        if link is None or link.known_by != known_by or link.shown is not self._credentials.client:
            if link is not None:
                link.scope.cancel()
            shown = RegionCredentials(self._credentials, record.volume, record.authority)
            link = _Link(_RegionControlConnection(record.addresses, shown), known_by, self._credentials.client)
            self._links[region] = link
            self._nursery.start_soon(self._keep, link)
        return link.line

    async def _keep(self, link: _Link) -> None:
        with link.scope:
            await link.line.run()


async def _packed(request: RegionRequest) -> PackedRequest | None:
    body = encode_peer(request)
    if len(body) < PACKED_AT_ONCE_BYTES:
        return pack_request(body)
    return await trio.to_thread.run_sync(pack_request, body)


async def _unpacked(reply: CompressedReply) -> tuple[bytes, bytes]:
    if len(reply.packed) < PACKED_AT_ONCE_BYTES:
        return unpack_reply(reply)
    return await trio.to_thread.run_sync(unpack_reply, reply)
