"""The other nodes, as this one has to do with them, whether or not there are any.

A node that is alone does nothing with it until somebody wants to join: then it begins to listen, for good. What that
takes (peer_side.py, and with it a library for certificates) is loaded only then.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dwd.adapters.others import OtherRegions, Others
from dwd.codec.join_token import JoinToken
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster import Area
from dwd.model.errors import BadRequest, BrickFault, DwError, NotAMember, NotLeader
from dwd.model.ids import InodeNumber, NodeId, SegmentId, ShardIndex
from dwd.namespace.records import BrickRecord
from dwd.ours import Ours
from dwd.ports import Brick, CertificateIssuer, WallClock
from dwd.services.cluster.cluster_ports import OwnAuthority
from dwd.services.consensus.consensus import Consensus
from dwd.services.timing.patience import STALLED_S
from dwd.wire import health
from dwd.wire.health import HealthCode, Symptom
from dwd.wire.peer_messages import FoundDamaged, LetGo
from dwd.wire.region_messages import JoinRegion, RegionAccepted

if TYPE_CHECKING:
    from dwd.peer_side import PeerSide

_FOLDER: Final = "cluster"
_TOLD_S_MAX: Final = 5.0
_ELECTION_S_MAX: Final = 3.0


class Peering:
    """One for each node."""

    def __init__(self, data: Path, identity: VolumeIdentity, clock: WallClock) -> None:
        """`data`: the data folder."""
        self._data = data
        self._volume = identity.volume
        self._node = identity.node
        self._clock = clock
        self._ours: Ours | None = None
        self._bound_at = 0.0  # trio's clock
        self._side: PeerSide | None = None
        self._beginning = trio.Lock()
        self._begun = trio.Event()
        self.others = Others()
        self.regions = OtherRegions()

    @property
    def is_member(self) -> bool:
        """Whether this node is one of a cluster, if only of one node yet."""
        return self._side is not None or (self._data / _FOLDER).is_dir()

    def stands_in(self, area: Area) -> bool:
        """Whether this node does; one that is alone stands everywhere. Raises CorruptIdentity, FormatTooNew."""
        settings = self._read_settings()
        return settings is None or area.holds(settings.region, settings.zone, settings.rack)

    @property
    def is_witness(self) -> bool:
        """Whether this node joined as one. Raises CorruptIdentity, FormatTooNew."""
        settings = self.settings or self._read_settings()
        return settings is not None and settings.witness

    def _read_settings(self) -> NodeSettings | None:
        if not self.is_member:
            return None
        from dwd.adapters.cluster_folder import ClusterFolder  # noqa: PLC0415 - see above

        return ClusterFolder(self._data).settings()

    def bind(self, ours: Ours) -> None:
        """Name what the others have to do with; a node of a cluster can reach them from now on.

        Raises:
            CorruptIdentity, FormatTooNew, NotTrusted: the folder of the cluster cannot be used.
        """
        self._ours = ours
        self._bound_at = trio.current_time()
        if self.is_member:
            self._open(ours)

    def _open(self, ours: Ours) -> "PeerSide":
        from dwd.adapters.cluster_folder import ClusterFolder  # noqa: PLC0415 - see above
        from dwd.peer_side import PeerSide  # noqa: PLC0415

        self._side = PeerSide(ClusterFolder(self._data), self._volume, self._clock, ours, self.others, self.regions)
        self._begun.set()
        return self._side

    async def run(self) -> None:
        """For ever."""
        await self._begun.wait()
        if self._side is not None:
            await self._side.run()

    # -- The port Listening --------------------------------------------------------------------------------------------

    @property
    def settings(self) -> NodeSettings | None:
        """What this node was called and told; None: it is alone."""
        return None if self._side is None else self._side.settings

    @property
    def address(self) -> str | None:
        """Where the others find this node; None: it does not listen."""
        return None if self._side is None else self._side.settings.address

    @property
    def issuer(self) -> CertificateIssuer:
        """The cluster's authority. Raises BadRequest: this node is none of a cluster."""
        if self._side is None:
            raise BadRequest(f"node {self._node} is not one of a cluster")
        return self._side.issuer

    @property
    def authorities(self) -> bytes:
        """The certificates (PEM) of the authorities that count here; none: this node is none of a cluster."""
        return b"" if self._side is None else self._side.authorities

    @property
    def own_authority(self) -> OwnAuthority:
        """What of this node has to do with it. Raises BadRequest: this node is none of a cluster."""
        if self._side is None:
            raise BadRequest(f"node {self._node} is not one of a cluster")
        return self._side.own_authority

    async def begin(self, listen: str | None) -> str:
        """Make this node one that others can join, for good; returns its address.

        Raises:
            BadConfig, DataBusy: it cannot listen there.
            StoreFailed: that cannot be written down.
        """
        async with self._beginning:
            if self._side is None and self._ours is not None:
                from dwd.peer_side import make_side  # noqa: PLC0415 - see above

                await trio.to_thread.run_sync(make_side, self._data, self._volume, self._node, self._clock, listen)
                await self._open(self._ours).listening.wait()
                await self._ours.begun()
            return self.address or ""

    # -- To the others -------------------------------------------------------------------------------------------------

    def is_heard(self, node: NodeId) -> bool:
        """Whether a link to it stands; of this node itself: yes."""
        return node == self._node or (self.others.links is not None and node in self.others.links.connected())

    def _leader(self) -> NodeId:
        """Who leads, if it is another node. Raises NotLeader: that is not known."""
        leader = 0 if self._ours is None else self._ours.consensus.leader
        if leader in {0, self._node}:
            raise NotLeader("no node of the cluster is known to lead at the moment; see `dwd node ls`")
        return NodeId(leader)

    async def let_go(self, numbers: Sequence[InodeNumber]) -> None:
        """Tell whoever leads that no mount of this node holds these. Raises DwError."""
        if self._ours is not None and self._ours.consensus.leads:
            self._ours.reaper.let_go(self._node, numbers)
        else:
            await self.others.ask(self._leader(), LetGo(tuple(numbers)), _TOLD_S_MAX)

    async def tell_damage(self, shards: Sequence[tuple[SegmentId, ShardIndex]]) -> None:
        """Tell whoever leads what could not be read here. Raises DwError."""
        await self.others.ask(self._leader(), FoundDamaged(tuple(shards)), _TOLD_S_MAX)

    async def ask(self, verb: str, arguments: bytes) -> bytes:
        """The report of a verb that the leader answers. Raises DwError; NotLeader, if it has lost the lead over it."""
        leader = self._leader()
        answers: list[bytes] = []
        failures: list[DwError] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._when_it_leads_no_more, leader, nursery.cancel_scope.cancel)
            try:
                answers.append(await self.others.answer_of(leader, verb, arguments))
            except DwError as failure:
                failures.append(failure)
            nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]
        if not answers:
            raise NotLeader(f"node {leader} led when it was asked, and had not answered when it led no more")
        return answers[0]

    async def _when_it_leads_no_more(self, leader: NodeId, then: Callable[[], None]) -> None:
        """One that hangs keeps its links, and answers nothing until they time out."""
        if self._ours is not None:
            consensus = self._ours.consensus
            await consensus.standing.until(lambda: consensus.leader not in {NodeId(0), leader})
            then()

    async def ask_to_enter(self, token: JoinToken, request: JoinRegion) -> RegionAccepted:
        """Ask the region that made a token to take this one in."""
        from dwd.adapters.joining import ask_to_enter  # noqa: PLC0415 - see above

        return await trio.to_thread.run_sync(ask_to_enter, token, request)

    def open_brick(self, record: BrickRecord) -> Brick:
        """Reach a brick of another node. Blocks. Raises BrickFault, or a Refusal."""
        if self._side is None:
            raise BrickFault(f"brick {record.id} is on node {record.node}, and this node has no links")
        return self._side.open_brick(record)

    def nodes_changed(self) -> None:
        """The table of nodes says something else."""
        if self._side is not None:
            self._side.nodes_changed()

    def regions_changed(self) -> None:
        """The table of regions says something else."""
        if self._side is not None:
            self._side.regions_changed()

    def authority_changed(self) -> None:
        """The record of the cluster's authority says something else."""
        if self._side is not None:
            self._side.following.changed()

    def stalled(self) -> str:
        """Why nothing has been decided for a while; empty: it has been, or nobody had asked for anything."""
        if self._ours is None or self._side is None or self._ours.consensus.alone:
            return ""
        consensus = self._ours.consensus
        silent_s, oldest_s = consensus.standing.leaderless_s, self._side.oldest_s
        if max(silent_s, oldest_s) < STALLED_S:
            return ""
        if silent_s < STALLED_S:
            what = f"what was asked of node {consensus.leader}, which leads, has had no outcome for {oldest_s:.0f} s"
        else:
            ever = "since this node was started" if silent_s == float("inf") else f"for {silent_s:.0f} s"
            what = f"no node of the cluster has led {ever}, so nothing can be decided"
        links = self.others.links
        states = () if links is None else links.states().values()
        away = [state.problem for state in states if state.problem]
        lost = self._recovering(consensus)
        return "; ".join((what, *away, *lost, "bring back the nodes that are away: `dwd node ls`"))

    def symptoms(self) -> Sequence[Symptom]:
        """What is wrong at the moment."""
        if self._ours is None or self._ours.consensus.alone:
            return ()
        consensus, links = self._ours.consensus, self.others.links
        away = () if links is None else links.states().items()
        if any(isinstance(state.refusal, NotAMember) for _, state in away):
            text = "this node was removed from the cluster: nothing here is served any more; see `dwd join`"
            return (Symptom(health.NODE_REMOVED, f"node {self._node}", text),)
        silent = (
            "no node is known to lead: most nodes are down, cannot be reached, or have lost part of their logs "
            f"({health.NODE_RECOVERING.name}); what changes something waits"
        )
        return (
            *((Symptom(health.NO_LEADER, "cluster", silent),) if self._lacks_leader(consensus) else ()),
            *self._said(health.NODE_RECOVERING, self._recovering(consensus)),
            *(self._unreachable(node, state.problem) for node, state in away if state.problem),
            *self._said(health.CLOCK_SKEW, () if self._side is None else self._side.clock_watch.problems()),
            *self._said(health.REPLICAS_DIFFER, consensus.hashes.problems),
            *self._said(health.SNAPSHOT_FAILED, consensus.snapshots.problems),
        )

    def _lacks_leader(self, consensus: Consensus) -> bool:
        """Whether nobody leads, and an election would have ended: also one that a node's start has begun."""
        up_s = trio.current_time() - self._bound_at
        return not consensus.leader and min(up_s, consensus.standing.leaderless_s) > _ELECTION_S_MAX

    def _unreachable(self, node: NodeId, problem: str) -> Symptom:
        """`problem` begins with the node's number and address."""
        record = None if self._ours is None else self._ours.state.find_node(node)
        name = "" if record is None else f" ({record.name})"
        why = problem.removeprefix(f"node {node} ")
        return Symptom(health.NODE_UNREACHABLE, f"node {node}", f"node {node}{name} cannot be reached: {why}")

    def _recovering(self, consensus: Consensus) -> Iterator[str]:
        if not consensus.recovering:
            return
        lost = f"the log of node {self._node} was damaged where it may have held what others rely on: it does not vote"
        if consensus.leader:
            yield f"{lost} until it has from node {consensus.leader}, which leads, what it may have lost"
        else:
            yield (
                f"{lost}, and no node leads from whom it could get that: while most voters are away or have lost part "
                "of their logs nobody can be elected, for what is lost may have been the last copy"
            )

    def _said(self, code: HealthCode, texts: Iterable[str]) -> Iterator[Symptom]:
        return (Symptom(code, f"node {self._node}", text) for text in texts)
