"""Another region asks any node to close a realm: the one that leads does, for only that knows why else it is closed."""

from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import attrs

from dwd.model.errors import BadRequest, NotLeader, Overloaded, Unreachable
from dwd.model.ids import NodeId
from dwd.model.region import RegionId
from dwd.namespace.sessions import WITH_TURNS, all_nodes_are
from dwd.services.metadata.routing import LeaderView
from dwd.services.regions.realm_settings import RealmSettings
from dwd.wire.peer_messages import decode_peer_reply, encode_peer
from dwd.wire.region_messages import CloseRealm, RealmClosed, decode_region_request

_VERB: Final = "realm close"  # among nodes only; its arguments are a byte that says who asks, and the request
_CHANGING: Final = "the lead of its home is changing: ask again"

Answer: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]


@attrs.frozen
class Closing:
    """On every node. `ask`: another node, by a verb."""

    realms: RealmSettings
    group: LeaderView
    ask: Callable[[NodeId, str, bytes], Awaitable[bytes]]

    async def close(self, sender: RegionId, request: CloseRealm) -> RealmClosed:
        """Raises as RealmSettings.close(); Unreachable: nobody leads here. An older leader agrees on nothing."""
        if self.group.leads or not all_nodes_are(self.realms.regions.metadata.state, WITH_TURNS):
            return await self.realms.close(sender, request)
        if not self.group.leader:
            raise Unreachable("no node of that region leads")
        if self.group.leader == self.group.node_id:
            raise Overloaded(_CHANGING)
        try:
            reply = decode_peer_reply(await self.ask(self.group.leader, _VERB, bytes([sender]) + encode_peer(request)))
        except (NotLeader, Unreachable) as failure:  # else it would be taken for lost, and not waited for
            raise Overloaded(_CHANGING) from failure
        if not isinstance(reply, RealmClosed):
            raise BadRequest(f"node {self.group.leader} answers {type(reply).__name__}")
        return reply

    def beside(self, answer: Answer) -> Answer:
        """What other nodes may have this one answer, and this."""

        async def either(verb: str, arguments: bytes) -> bytes:
            if verb != _VERB:
                return await answer(verb, arguments)
            if not self.group.leads:
                raise NotLeader(f"node {self.group.node_id} does not lead")
            request = decode_region_request(arguments[1:])
            if not isinstance(request, CloseRealm):
                raise BadRequest(f"{type(request).__name__} closes no realm")
            return encode_peer(await self.realms.close(RegionId(arguments[0]), request))

        return either
