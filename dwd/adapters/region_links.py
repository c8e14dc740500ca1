"""Links to the other regions: one line to each, to whichever of its nodes answers, and one beside it for bytes.

Rules: a line is dialled when it is first used, and kept. What a region is known by (addresses, authority) may change at
any time: then its line is another. What is said is packed where that pays, and the other side knows it.
The bytes of files may fill a slow link for minutes: votes, words and commands must not stand in line behind them.
"""

from collections.abc import Callable, Collection
from itertools import cycle
from typing import Final

import attrs
import trio

from dwd.adapters.credentials import Credentials, RegionCredentials
from dwd.adapters.peer_dialling import Whom
from dwd.adapters.peer_lines import CallLine
from dwd.adapters.tls_stream import TlsStream
from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import NodeId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import RegionId
from dwd.namespace.records import RegionRecord
from dwd.wire.peer_checks import check_region_reply
from dwd.wire.peer_messages import PeerReply, Purpose, decode_peer_reply, encode_peer
from dwd.wire.region_messages import (
    PACKED_AT_ONCE_BYTES,
    PACKED_SINCE,
    AskFeed,
    BeginSync,
    FetchFiles,
    FetchSegment,
    PackedReply,
    PackedRequest,
    RegionRequest,
    StoreThere,
    pack_request,
    unpack_reply,
)

_ANY: Final = NodeId(0)  # whoever answers of a region


class _NodeLine(CallLine):
    """To one node of a region."""

    purpose = Purpose.REGION
    payload_max = SEGMENT_BYTES_MAX
    refused_s = 2.0  # from one that does not know us yet, or pauses us
    tells_traces = False  # a region keeps its traces to itself: another takes requests only, and no envelopes


class _RegionLine(_NodeLine):
    """To any node of a region: each time it is dialled, to the next of its addresses."""

    def __init__(self, addresses: Collection[str], credentials: RegionCredentials) -> None:
        self._addresses = cycle(addresses)
        self._has_others = len(addresses) > 1
        self._beside: _NodeLine | None = None
        super().__init__(self._next(), credentials)

    def _next(self) -> Whom:
        return Whom(_ANY, next(self._addresses))

    async def _use_until_it_breaks(self, stream: TlsStream) -> None:
        """The line for bytes ends with this connection, whose short calls find out sooner that nothing passes."""
        async with trio.open_nursery() as nursery:
            self._beside = _NodeLine(self.whom, self._credentials)
            nursery.start_soon(self._beside.run)
            await super()._use_until_it_breaks(stream)
            nursery.cancel_scope.cancel()

    @property
    def heard(self) -> float:
        """By either connection: answers may be late behind the bytes that come, which must not end with them."""
        return max(super().heard, 0.0 if self._beside is None else self._beside.heard)

    def carrier_of(self, request: RegionRequest) -> _NodeLine:
        """The line by which it goes: this one, too, while the one for bytes does not work."""
        beside = self._beside
        if (
            isinstance(request, FetchSegment | FetchFiles | StoreThere)
            and beside is not None
            and beside.problem is None
        ):
            return beside
        return self

    def try_another(self) -> None:
        """The node that answers is cut off from the rest of its region."""
        if self._has_others:
            self._break()


@attrs.define(eq=False)
class _Link:
    line: _RegionLine
    known_by: tuple[object, ...]
    shown: object  # the context of this node's own connections when it was made: a renewed certificate makes another
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)


class RegionLinks:
    """All of this node; `find`: how a region is known now."""

    def __init__(self, credentials: Credentials, find: Callable[[RegionId], RegionRecord | None]) -> None:
        self._credentials = credentials
        self._find = find
        self._links: dict[RegionId, _Link] = {}
        self._nursery: trio.Nursery | None = None
        self._begun = trio.Event()

    async def run(self) -> None:
        """Keep the lines, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._begun.set()
            await trio.sleep_forever()

    def end_those_to_removed(self) -> None:
        """A line dials for ever, and another region may come to have that address."""
        for region in list(self._links):
            record = self._find(region)
            if record is None or not record.is_present:
                self._links.pop(region).scope.cancel()

    async def ask(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Ask and wait; the reply and its payload.

        Raises:
            Unreachable: there is no connection, or no answer in time.
            NotTrusted: somebody else answers there, or does not know us.
            Refusal, Fault: the other region's; BadRequest: it says what cannot be.
        """
        answered = trio.Event()
        answers: list[tuple[PeerReply | DwError, bytes]] = []

        def done(answer: PeerReply | DwError, payload: bytes) -> None:
            answers.append((answer, payload))
            answered.set()

        await self._begun.wait()  # of a daemon that starts
        line = self._line(region)
        if line.refusal is not None:
            raise line.refusal
        packed = await _packed(request) if line.protocol >= PACKED_SINCE else None
        late = trio.current_time() + timeout_s  # a failure then may be that of a slow link, and not of the node
        line.carrier_of(request).call(request if packed is None else packed, done, timeout_s)
        await answered.wait()
        answer, payload = answers[0]
        if isinstance(answer, PackedReply):
            body, payload = await _unpacked(answer)
            answer = line.checked(decode_peer_reply(body), payload)
        if isinstance(answer, Unreachable) and isinstance(request, AskFeed | BeginSync) and trio.current_time() < late:
            line.try_another()
        if isinstance(answer, DwError):
            raise answer
        check_region_reply(answer)
        return answer, payload

    def _line(self, region: RegionId) -> _RegionLine:
        record = self._find(region)
        if record is None or not record.addresses or not record.authority or self._nursery is None:
            raise Unreachable(f"nothing is known of region {region} that it could be reached by")
        known_by = (record.addresses, record.authority, record.volume)
        link = self._links.get(region)
        if link is None or link.known_by != known_by or link.shown is not self._credentials.client:
            if link is not None:
                link.scope.cancel()
            shown = RegionCredentials(self._credentials, record.volume, record.authority)
            link = _Link(_RegionLine(record.addresses, shown), known_by, self._credentials.client)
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


async def _unpacked(reply: PackedReply) -> tuple[bytes, bytes]:
    if len(reply.packed) < PACKED_AT_ONCE_BYTES:
        return unpack_reply(reply)
    return await trio.to_thread.run_sync(unpack_reply, reply)
