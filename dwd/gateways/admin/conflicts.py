"""Conflict admin commands, extended to the conflict branches on every node of this region.

A branch stays on the node that created it. The node that receives the command authorizes the caller and assembles the
report, so a node running an older version is never sent a branch. Nodes that do not report their branches are named in
a warning.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn, TypeAlias, cast

import attrs
import msgspec
import trio
from msgspec.structs import replace

from dwd.gateways.admin.geo import LeaderCommand, led
from dwd.gateways.admin.server import BoundAdminCommand, ShowProgress
from dwd.geo.conflicts.branches import ConflictBranches, node_of
from dwd.model.errors import DwError, UnknownConflict
from dwd.model.ids import NodeId
from dwd.wire.admin.command import AnyAdminCommand
from dwd.wire.admin.conflicts import (
    CONFLICT_DIFF,
    CONFLICT_LS,
    CONFLICT_RESOLVE,
    CONFLICT_SHOW,
    ConflictDiffRequest,
    ConflictListReport,
    ConflictListRequest,
    ConflictReport,
    ConflictResolveReport,
    ConflictResolveRequest,
    ConflictShowRequest,
)
from dwd.wire.admin.protocol import decode_arguments, decode_report
from dwd.wire.admin.reports import Report

_OWN: Final = "own "  # command prefix: any node handles it, for its local branches
_LISTED_S_MAX: Final = 3.0  # after this, a node is reported as not responding
_VERBS: Final = frozenset(one.name for one in (CONFLICT_LS, CONFLICT_SHOW, CONFLICT_DIFF, CONFLICT_RESOLVE))
_encoder: Final = msgspec.msgpack.Encoder()

_SingleConflictRequest: TypeAlias = ConflictShowRequest | ConflictDiffRequest | ConflictResolveRequest
PeerAdminHandler: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]


@attrs.frozen
class ConflictBranchHandlers:
    """Conflict branch commands, available on every node. `answer_of` runs a command on another node."""

    own: ConflictBranches
    answer_of: Callable[[NodeId, str, bytes], Awaitable[bytes]]

    def of_own(self) -> Mapping[str, LeaderCommand]:
        """Return the handlers for this node's local branches, keyed by command name."""

        async def show_all(_: ConflictListRequest) -> ConflictListReport:
            return await self.own.list()

        async def show(request: ConflictShowRequest) -> ConflictReport:
            return await self.own.show(request.conflict)

        async def diff(request: ConflictDiffRequest) -> NoReturn:
            raise await self.own.refuse_diff(request.conflict)

        async def resolve(request: ConflictResolveRequest) -> ConflictResolveReport:
            return await self.own.resolve(request.conflict, request.keep, request.take, dry_run=request.dry_run)

        every = (led(CONFLICT_LS, show_all), led(CONFLICT_SHOW, show), led(CONFLICT_DIFF, diff))
        return {one.verb.name: one for one in (*every, led(CONFLICT_RESOLVE, resolve))}

    async def perform(self, served: BoundAdminCommand, arguments: msgspec.Raw, show: ShowProgress) -> Report:
        """Run a conflict command. `served` handles conflicts that are not branches."""
        if served.verb is CONFLICT_LS:
            return await self._list(served, arguments, show)
        node = node_of(cast("_SingleConflictRequest", decode_arguments(served.verb, arguments)).conflict)
        if node is None:
            return await served.perform(arguments, show)
        if node != self.own.node and node not in self._others():
            raise UnknownConflict(f"no such conflict: this region has no node {node}")
        return await self._of(node, served.verb, arguments)

    def _others(self) -> list[NodeId]:
        """Return the other nodes that may have been leader and so may have branches."""
        state = self.own.metadata.state
        nodes = state.nodes() if state.volume.region else ()
        return [one.id for one in nodes if one.is_present and not one.witness and one.id != self.own.node]

    async def _of(self, node: NodeId, verb: AnyAdminCommand, arguments: msgspec.Raw) -> Report:
        if node == self.own.node:
            return await self.of_own()[verb.name].perform(arguments)
        return decode_report(verb, msgspec.Raw(await self.answer_of(node, _OWN + verb.name, bytes(arguments))))

    async def _list(self, served: BoundAdminCommand, arguments: msgspec.Raw, show: ShowProgress) -> Report:
        """List conflicts. Branches come first, and only on the first page."""
        after = decode_arguments(CONFLICT_LS, arguments).after
        if node_of(after) is not None:
            return await served.perform(msgspec.Raw(_encoder.encode(ConflictListRequest())), show)
        report = cast("ConflictListReport", await served.perform(arguments, show))
        if after:
            return report
        found = {self.own.node: await self.own.list()}
        others = self._others()

        async def ask(node: NodeId) -> None:
            with suppress(DwError):
                found[node] = cast("ConflictListReport", await self._of(node, CONFLICT_LS, arguments))

        with trio.move_on_after(_LISTED_S_MAX):
            async with trio.open_nursery() as nursery:
                for node in others:
                    nursery.start_soon(ask, node)
        lists = [found[node] for node in sorted(found)]
        silent = (f"node {node} did not report its conflict branches" for node in others if node not in found)
        return replace(
            report,
            conflicts=(*(row for one in lists for row in one.conflicts), *report.conflicts),
            branches=tuple(branch for one in lists for branch in one.branches),
            warning="; ".join(filter(None, (*(one.warning for one in lists), *silent))),
        )


def with_branches(branches: ConflictBranchHandlers, served: Iterable[BoundAdminCommand]) -> list[BoundAdminCommand]:
    """Return the handlers with the conflict commands extended to cover branches."""
    return [
        BoundAdminCommand(one.verb, partial(branches.perform, one)) if one.verb.name in _VERBS else one
        for one in served
    ]


def with_own_branches(branches: ConflictBranchHandlers, others: PeerAdminHandler) -> PeerAdminHandler:
    """Extend the peer command handler `others` with the commands for this node's local branches."""

    async def answer(verb: str, arguments: bytes) -> bytes:
        name = verb.removeprefix(_OWN)
        if name == verb or name not in _VERBS:
            return await others(verb, arguments)
        return _encoder.encode(await branches.of_own()[name].perform(msgspec.Raw(arguments)))

    return answer
