"""Access to all groups from a node's root daemon: their placement, and calls to their replicas."""

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final, TypeVar

import attrs
import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadRequest, DwError, Fault, NamespaceRefusal, Refusal, Unreachable
from dwd.model.ids import NodeId
from dwd.model.partition_ids import GROUP_IDS_END, ROOT_GROUP
from dwd.model.silence import SilenceDetector, Verdict
from dwd.partitions.core.directory import GroupPlacement
from dwd.partitions.ports import ReplicaDialer, ReplyT
from dwd.partitions.replica import ReplicaService
from dwd.ports import ByteStream
from dwd.statemachine.schema.keys import GROUP_PLACEMENTS
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire import group_messages as wire
from dwd.wire.admin import protocol as admin
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.group_data import GROUP_LINKS
from dwd.wire.admin.reports import Report
from dwd.wire.failures import revived
from dwd.wire.peer_messages import PeerFailed, Purpose

GROUP_DOCUMENTS: Final = GROUP_PLACEMENTS
CONNECTIONS_PER_REPLICA: Final = 8  # kept while idle
_INSPECT_S_MAX: Final = 3.0
_LINKS_S_MAX: Final = 3.0  # shorter than the leader waits for a CA status
_WATCH_S: Final = 1.0
_UNAVAILABLE_S_MAX: Final = 3.5  # a relayed mount then moves to another replica; longer than an election
_SUSPECT_S: Final = 30.0  # for this long, a replica that has failed is tried last
_CALL_S_MAX: Final = 15.0
_SILENCE_S_MAX: Final = 30.0  # a command that reports progress does so at least every five seconds
_QUIET_COMMAND_S_MAX: Final = 120.0

_Report = TypeVar("_Report", bound=Report)


@attrs.define(eq=False)
class _Watch:
    """The availability of one replica."""

    turn: trio.Lock = attrs.field(factory=trio.Lock)
    failed_at: float = -math.inf


class Groups:
    """The groups of the volume (`GroupCalls`). Idle control connections are kept for reuse."""

    def __init__(
        self,
        node: NodeId,
        metadata: Metadata,
        own: ReplicaService,
        dial: ReplicaDialer,
        *,
        upload_checkpoint: Callable[[int, int], Awaitable[None]],
    ) -> None:
        self.node: Final = node
        self.documents: Final = Documents(metadata, GROUP_DOCUMENTS, GroupPlacement, GROUP_IDS_END)
        self.upload_checkpoint: Final = upload_checkpoint
        self.own: Final = own
        self._dial = dial
        self._watches: defaultdict[tuple[int, NodeId], _Watch] = defaultdict(_Watch)
        self._idle: dict[tuple[int, NodeId], list[ByteStream]] = {}
        self._placements: dict[int, GroupPlacement] | None = None

    def changed(self) -> None:
        """Note that a group's document may have changed."""
        self._placements = None

    def placements(self) -> dict[int, GroupPlacement]:
        """Return the documents of all groups that ever existed, except the root group, by id."""
        if self._placements is None:
            self._placements = dict(sorted((int(name), placement) for name, placement in self.documents.all().items()))
        return self._placements

    def running(self) -> dict[int, GroupPlacement]:
        """Return those that have been founded and have not ended."""
        return {
            group: placement
            for group, placement in self.placements().items()
            if placement.founded and placement.replicas
        }

    def _candidates(self, group: int) -> list[NodeId]:
        """Return the nodes that run a group: this one first, and the others in an order that spreads the load."""
        placement = self.placements().get(group)
        if placement is None or not placement.replicas:
            raise Unreachable(f"group {group} does not exist")
        count = len(placement.replicas)
        spread = [placement.replicas[(self.node + i) % count] for i in range(count)]
        return [*sorted(spread, key=lambda node: node != self.node), *placement.leaving]

    async def pick(self, group: int) -> NodeId:
        """Return a node whose replica is serving, preferably the leader. Raises Unreachable."""
        if group == ROOT_GROUP:
            return self.node
        report = await self._serving(group)
        if report.leader != report.node and report.leader in self._candidates(group):
            with suppress(DwError):  # this also replaces connections from before a restart of the leader
                report = await self.request(group, report.leader, wire.Inspect(), wire.ReplicaReport)
        return report.node

    async def _serving(self, group: int, but: NodeId | None = None) -> wire.ReplicaReport:
        problems, recently = [], trio.current_time() - _SUSPECT_S
        nodes = (node for node in self._candidates(group) if node != but)
        for node in sorted(nodes, key=lambda node: self._watches[group, node].failed_at > recently):
            try:
                report = await self.request(group, node, wire.Inspect(), wire.ReplicaReport)
            except DwError as failure:
                problems.append(str(failure))
                continue
            if report.is_serving and report.leader:
                return report
            problems.append(f"its replica on node {node} {'has no leader' if report.is_serving else 'is starting'}")
        raise Unreachable(f"group {group} is unavailable: {'; '.join(problems)}")

    async def connect_mount(self, group: int) -> tuple[ByteStream, Callable[[], Awaitable[None]]]:
        """Connect to the mount socket of a serving replica, preferably on this node. Raises DwError.

        Also return a function that waits until the replica stops serving: one that hangs keeps its connections open.
        """
        node = (await self._serving(group)).node
        return await self._dial(group, node, Purpose.GROUP_MOUNT), partial(self._until_failed, group, node)

    async def _until_failed(self, group: int, node: NodeId) -> None:
        watch, began = self._watches[group, node], trio.current_time()
        async with watch.turn:  # one relay polls for all
            if watch.failed_at < began:
                await self._until_replaceable(group, node)
                watch.failed_at = trio.current_time()

    async def _until_replaceable(self, group: int, node: NodeId) -> None:
        detector = SilenceDetector(trio.current_time(), _UNAVAILABLE_S_MAX)
        while (verdict := detector.verdict(now := trio.current_time())) is not Verdict.LEAVE:
            if verdict is Verdict.SEARCH:
                try:
                    await self._serving(group, but=node)
                    detector.record_alternative(now)
                except Unreachable:
                    detector.record_no_alternative(trio.current_time())
            else:
                with trio.move_on_at(detector.search_at), suppress(DwError):
                    await trio.sleep(_WATCH_S)
                    report = await self.request(group, node, wire.Inspect(), wire.ReplicaReport)
                    if report.is_serving and report.leader:
                        detector.record_progress(trio.current_time())

    async def request(self, group: int, node: NodeId, request: wire.GroupRequest, reply: type[ReplyT]) -> ReplyT:
        """Send a request to one replica. Raises its error, or Unreachable, after which it may still take effect."""
        response = None
        with trio.move_on_after(_INSPECT_S_MAX if isinstance(request, wire.Inspect) else _CALL_S_MAX):
            if (group, node) == (ROOT_GROUP, self.node):
                response = await self.own.handle(request)
            else:
                response = await self._call(group, node, request)
        if response is None:
            raise Unreachable(f"the replica of group {group} on node {node} did not reply in time")
        if isinstance(response, PeerFailed):
            raise revived(response)
        if not isinstance(response, reply):
            raise BadRequest(f"group {group} sent an unexpected reply: {type(response).__name__}")
        return response

    async def _call(self, group: int, node: NodeId, request: wire.GroupRequest) -> wire.GroupReply:
        kept = idle.pop() if (idle := self._idle.get((group, node))) else None
        stream = kept or await self._dial(group, node, Purpose.GROUP_CONTROL)
        try:
            body = await _exchange(stream, wire.encode_group(request), lambda _: True, _CALL_S_MAX)
        except BaseException:
            stream.close()
            raise
        if body is None:
            stream.close()
            self._close_idle(group, node)
            if kept is not None and isinstance(request, wire.Inspect):  # the replica has restarted meanwhile
                return await self._call(group, node, request)
            raise Unreachable(f"the replica of group {group} on node {node} closed the connection")
        if len(idle := self._idle.setdefault((group, node), [])) < CONNECTIONS_PER_REPLICA:
            idle.append(stream)
        else:
            stream.close()
        return wire.decode_group_reply(body)

    def close_unused(self) -> None:
        """Close the idle connections to nodes that no longer run their group."""
        for group, node in list(self._idle):
            if group != ROOT_GROUP and node not in self.placements()[group].running:
                self._close_idle(group, node)

    def close(self) -> None:
        """Close all idle connections."""
        for group, node in list(self._idle):
            self._close_idle(group, node)

    def _close_idle(self, group: int, node: NodeId) -> None:
        for stream in self._idle.pop((group, node), ()):
            stream.close()

    async def use_certificates(self, certificates: bytes) -> bool:
        """Return whether all connections of this node's group processes are known to use these certificates."""

        async def uses(group: int) -> bool:
            try:
                report = await self.run_command(group, GROUP_LINKS, Request(), node=self.node)
            except DwError as failure:
                return isinstance(failure, Unreachable)  # a process that is not running has no connections
            return report.certificates == certificates

        own = [group for group, placement in self.placements().items() if self.node in placement.running]
        with trio.move_on_after(_LINKS_S_MAX):
            return all((await map_concurrently(own, uses)).values())
        return False

    async def run_command(
        self,
        group: int,
        command: AdminCommand[Request, _Report],
        request: Request,
        show: Callable[[admin.Progress], None] = lambda _: None,
        node: NodeId | None = None,
    ) -> _Report:
        """Run an admin command in a group other than the root group, by default on its leader. Raises DwError.

        In that group, a partition's directory is /ID (`dwd.model.partition_ids.root_name`).
        """
        stream = await self._dial(group, node or await self.pick(group), Purpose.GROUP_ADMIN)
        return await call_admin(stream, group, command, request, show)


async def call_admin(
    stream: ByteStream,
    group: int,
    command: AdminCommand[Request, _Report],
    request: Request,
    show: Callable[[admin.Progress], None] = lambda _: None,
) -> _Report:
    """Run one command on a connection to a group's admin socket, and close that. Raises DwError."""

    def is_last(body: bytes) -> bool:
        if isinstance(response := admin.decode_reply(body), admin.Progress):
            show(response)
        return not isinstance(response, admin.Progress)

    silence_s = _SILENCE_S_MAX if command.streams else _QUIET_COMMAND_S_MAX
    with closing(stream):
        body = await _exchange(stream, admin.encode_call(command, request), is_last, silence_s)
    response = None if body is None else admin.decode_reply(body)
    if isinstance(response, admin.Result):
        return admin.decode_report(command, response.report)
    if isinstance(response, admin.Failed):
        raise command_failure(response)
    raise Unreachable(f"group {group} did not complete `{command.name}`; see `dwd partition ls`")


def command_failure(failure: admin.Failed) -> DwError:
    """Return an error with the code and message of a command's failure."""
    known = revived(PeerFailed(failure.code, 0, failure.message))
    if known.code == failure.code and not isinstance(known, NamespaceRefusal):
        return known
    kind: type[DwError] = type("RelayedError", (Fault if failure.fault else Refusal,), {"code": failure.code})
    return kind(failure.message)


async def _exchange(
    stream: ByteStream, body: bytes, is_last: Callable[[bytes], bool], silence_s: float
) -> bytes | None:
    """Send a frame and return the last frame of its reply, or None if the connection fails or falls silent."""
    reader, last = FrameReader(body_max=wire.GROUP_BODY_BYTES_MAX, payload_max=0), None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.run)
        with suppress(OSError, trio.ClosedResourceError, BadRequest), trio.move_on_after(silence_s) as silence:
            stream.put(encode_header(1, len(body), 0), body)
            stream.flush()
            while last is None and (count := await stream.receive_into(reader.space())):
                silence.deadline = trio.current_time() + silence_s
                last = next((frame.body for frame in reader.received(count) if is_last(frame.body)), None)
        nursery.cancel_scope.cancel()
    return last
