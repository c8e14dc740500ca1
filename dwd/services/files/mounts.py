"""Sessions of mounts: who is connected, who may cache, and when one that is away is given up.

One mount alone is exclusive: it may cache what it reads and hold back what it writes. When a second
one says Hello, the first is recalled and from then on all are shared, until only one is left: it is
granted what it had alone (ADR 18). Those that are shared take leases on inodes (recalling.py). A session is in the log,
so that it outlives the daemon; a mount that does not come back within the grace is closed, and its later requests are
refused.

In a cluster a session hangs on the node that its mount talks to, and that node gives it up; no mount is exclusive while
there is another node, for it may have mounts of its own.
"""

import math
from collections.abc import Callable, Sequence
from typing import Protocol

import attrs
import trio

from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BadRequest, NamespaceRefusal, Overloaded, VolumeMismatch
from dwd.model.ids import InodeNumber, RequestNumber, SessionId, VolumeId
from dwd.model.limits import WELCOME_PROBLEM_CHARACTERS_MAX, WELCOME_PROBLEMS_MAX
from dwd.model.region import GeoLevel, RealmMode
from dwd.model.shown import shown_text
from dwd.namespace import leases, region_rows
from dwd.namespace.commands import CloseSession, OpenSession
from dwd.namespace.sessions import WITH_LEASES, all_nodes_are, find_session
from dwd.namespace.state import State
from dwd.services.consensus.part import ALONE, Part
from dwd.services.files.lasting import LastingAnswers
from dwd.services.files.mount_measures import MountMeasures
from dwd.services.files.orphans import Orphanage
from dwd.services.files.recalling import Recalling
from dwd.services.files.space import SpaceKeeper
from dwd.services.metadata.metadata import Metadata
from dwd.services.timing.beats import next_beat
from dwd.services.timing.delays import DELAYS
from dwd.wire.messages import PROTOCOL_VERSION, Granted, Hello, Logged, Orphaned, Push, Recall, TracingWanted, Welcome

_LOOK_S = 1.0
_GRACE_S = 60.0  # a mount reconnects within its own bound, 30 s by default
_RECALL_S_MAX = 20.0  # the mount's cache lifetime, and time to send what is dirty
_ORPHANS_MAX = 10_000  # named in one message; what a Welcome does not name stays until the session ends
_SETTLED_S = 5.0  # after another mount has ended; what was asked before has long been answered then
_UNWANTED_S = 60.0  # a recall, and the time to ask again
_RESENT_S = 2.0  # behind its Welcome a mount has sent again what was unanswered
_SESSIONS_MAX = 1024  # refuse; connected or away: each keeps what its last requests came to


class MountPeer(Protocol):
    """A connection, as this service needs it."""

    def push(self, message: Push) -> None:
        """Send something unasked."""

    def disconnect(self) -> None:
        """End the connection."""


@attrs.define(eq=False)
class Mount:
    """One session."""

    session: SessionId
    label: str
    peer: MountPeer | None = None
    pid: int = 0
    exclusive: bool = False
    takes_grants: bool = False
    takes_logged: bool = False
    takes_lasting: bool = False
    has_hung_up: bool = False  # on this process, and has not come back
    away_since: float = 0.0
    awaited_until: float = -math.inf  # it may still bring what it has answered before this daemon began
    recalled: trio.Event = attrs.field(factory=trio.Event)


class Mounts:
    """All sessions of the volume at this node."""

    def __init__(
        self,
        volume: VolumeId,
        metadata: Metadata,
        orphans: Orphanage,
        space: SpaceKeeper,
        measures: MountMeasures,
        part: Part = ALONE,
    ) -> None:
        self.tracing: TracingWanted | None = None  # what mounts are to trace
        self.is_lag_bounded = False  # then any change may have to wait for another region
        self.measures = measures
        self._part = part
        self._recalls = 0  # of the lease on the volume, since the start
        self.recalling = Recalling(metadata, self)
        self.lasting = LastingAnswers()
        self._is_shared = False  # for good: other nodes may have mounts
        self._volume = volume
        self._metadata = metadata
        self._orphans = orphans
        self._space = space
        self._mounts: dict[SessionId, Mount] = {}
        self.problems: Callable[[], Sequence[str]] = tuple  # what status has to say, for who mounts now
        self.notices: list[str] = []  # what this start has found and put right: who mounts hears it, too
        self.loaded = trio.Event()  # before that nobody knows who was mounted: a Hello waits
        self._admission = trio.Lock()  # one Hello at a time: who is exclusive is decided once
        self._unwanted_until = 0.0  # no mount is to be exclusive
        self._ended_at = 0.0  # when a session last ended

    def load(self) -> None:
        """At the start: the sessions in the state have the grace to come back."""
        now = trio.current_time()
        for session, record in self._metadata.state.sessions():
            ours = (record.node or FIRST_NODE) == self._part.node and not record.daemon
            if ours and session not in self._mounts:
                self._mounts[session] = Mount(session, record.label, away_since=now, awaited_until=math.inf)
        self._orphans.load(self._mounts)
        self.loaded.set()
        self.recalling.look()

    def reload(self) -> None:
        """Another state took the place of the one that was: who is not in it any more has been given up."""
        for mount in self.all():
            if find_session(self._metadata.state, mount.session) is None:
                self._forget(mount)
        if self.loaded.is_set():
            self.load()
            self._name_orphans()

    def _name_orphans(self) -> None:
        """Who is connected may hold any of them by now, and says Release only for what it has heard of."""
        for mount in self._mounts.values():
            if mount.peer is None:
                continue  # its Welcome will
            held = self._orphans.held_by(mount.session)
            for first in range(0, len(held), _ORPHANS_MAX):
                mount.peer.push(Orphaned(tuple(held[first : first + _ORPHANS_MAX])))

    def all(self) -> list[Mount]:
        """Every session, connected or away."""
        return list(self._mounts.values())

    @property
    def recalls(self) -> int:
        """Leases that this node has recalled since its start."""
        return self._recalls + self.recalling.recalls

    def tell(self, session: SessionId, message: Push) -> None:
        """Say something to a mount, if it is connected here."""
        mount = self._mounts.get(session)
        if mount is not None and mount.peer is not None:
            mount.peer.push(message)

    def tell_logged(self, session: SessionId, request: RequestNumber) -> None:
        """Give a mount the early word, unless it is too old to know it."""
        if session in self._mounts and self._mounts[session].takes_logged:
            self.tell(session, Logged(request))

    def lets_last(self, mount: Mount) -> bool:
        """Whether its answers may last: this node hears of every change first. An exclusive mount has no need."""
        is_ours = self._part.is_alone() and not (self._is_shared or self._metadata.state.volume.region)
        return is_ours and mount.takes_lasting and not mount.exclusive

    def has_hung_up(self, session: SessionId) -> bool:
        """Whether a mount was connected to this process, and is not."""
        return session in self._mounts and self._mounts[session].has_hung_up

    @property
    def grants_leases(self) -> bool:
        """Not among regions: what those ship waits for nobody. Not while a node is of a version that has none.

        Nor while a mount is awaited that may have been exclusive: no lease may be in the way of what it has answered.
        """
        state, now = self._metadata.state, trio.current_time()
        is_awaited = self._part.is_alone() and any(now < mount.awaited_until for mount in self._mounts.values())
        return not (state.volume.region or is_awaited) and all_nodes_are(state, WITH_LEASES)

    async def hello(self, peer: MountPeer, hello: Hello) -> tuple[Mount, Welcome]:
        """Take a connection in.

        Raises:
            BadRequest: another protocol.
            VolumeMismatch: the session was given up; the mount must begin a new one.
            Overloaded: there are too many sessions.
        """
        if hello.protocol != PROTOCOL_VERSION:
            raise BadRequest(
                f"the mount speaks protocol {hello.protocol}, this daemon {PROTOCOL_VERSION}; use one version of both"
            )
        await self.loaded.wait()
        async with self._admission:
            mount = await self._session(hello)
            mount.away_since = trio.current_time()  # it has come back: the grace begins anew while others are recalled
            others = [m for m in self._mounts.values() if m is not mount and m.peer is not None]
            for other in others:
                await self._recall(other)
            if mount.peer is not None and mount.peer is not peer:
                mount.peer.disconnect()
            mount.peer, mount.has_hung_up = peer, False
            others_here = any(m.peer is not None for m in self._mounts.values() if m is not mount)
            mount.exclusive = self._may_be_exclusive and not others_here and self._is_unhindered(mount)
            mount.awaited_until = min(mount.awaited_until, trio.current_time() + _RESENT_S)
            mount.takes_grants, mount.takes_logged = hello.takes_grants, hello.takes_logged
            mount.takes_lasting = hello.takes_lasting
            self.recalling.look()
            return mount, self._welcome(mount)

    @property
    def _may_be_exclusive(self) -> bool:
        """Nobody else changes anything: no other node's mounts, and no other region."""
        if self._metadata.state.volume.region and (self.is_lag_bounded or trio.current_time() < self._unwanted_until):
            return False
        return self._part.is_alone() and not self._is_shared and _is_all_ours(self._metadata.state)

    def _is_unhindered(self, mount: Mount) -> bool:
        """Whether no lease is in the way of what a mount answers itself: none of another, and no fence."""
        table = leases.table(self._metadata.state)
        return not table.is_fenced(mount.session) and all(one.session == mount.session for one in table.by_id.values())

    @property
    def leaves_whiteouts(self) -> bool:
        """Not in a cluster: a node of an older version would stop at the command, as leader or as follower."""
        return self._part.is_alone()

    async def share(self) -> None:
        """Another node or region is about to join: no mount is exclusive any more, and the one that was is recalled."""
        self._is_shared = True
        self.lasting.end()
        await self._recall_all()

    async def expect_others(self) -> None:
        """Another region is about to change something here: what a mount has answered itself goes first."""
        if any(mount.exclusive for mount in self._mounts.values()):
            await self._recall_all()

    async def end_exclusiveness(self, seconds: float) -> None:
        """A realm is about to be closed, which would decline what a mount has answered itself.

        Raises Overloaded: it has not given that up in so many seconds; the recall goes on.
        """
        self._unwanted_until = trio.current_time() + _UNWANTED_S
        with trio.move_on_after(seconds):
            while any(mount.exclusive and mount.peer is not None for mount in self._mounts.values()):  # noqa: ASYNC110 - _look_on() ends it
                await trio.sleep(_LOOK_S / 20)
            return
        raise Overloaded("a mount at its home is still sending what it has cached: ask again")

    async def _recall_all(self) -> None:
        async with self._admission:
            for mount in self.all():
                await self._recall(mount)

    async def _session(self, hello: Hello) -> Mount:
        known = self._mounts.get(hello.session)
        if known is not None:
            return known
        if len(self._mounts) >= _SESSIONS_MAX:
            raise Overloaded(f"{len(self._mounts)} mounts are connected or were lately; try again in a minute")
        if hello.next_request != 1:
            raise VolumeMismatch("this mount was away for too long and its session is closed; unmount and mount again")
        try:
            await self._metadata.perform(OpenSession(hello.session, hello.label, self._part.node))
        except NamespaceRefusal as refusal:
            raise BadRequest("a session id that exists already") from refusal
        mount = Mount(hello.session, hello.label)
        self._mounts[hello.session] = mount
        return mount

    def _welcome(self, mount: Mount) -> Welcome:
        return Welcome(
            protocol=PROTOCOL_VERSION,
            volume=self._volume,
            epoch=self._metadata.epoch,
            exclusive=mount.exclusive,
            orphans=tuple(self._orphans.held_by(mount.session)[:_ORPHANS_MAX]),
            available=self._space.room().available,
            problems=_cut((*self.problems(), *self.notices)),
            measure_s=self.measures.every_s,
            tracing=self.tracing,
            lends=True,
            seed=self._metadata.state.volume.seed,
            leaves_whiteouts=self.leaves_whiteouts,
            leases=True,
            tells_hashes=True,
        )

    async def _recall(self, mount: Mount) -> None:
        """Take the right to cache back; a mount that does not answer is given up."""
        if not mount.exclusive or mount.peer is None:
            return
        recalled = mount.recalled = trio.Event()
        mount.peer.push(Recall())
        self._recalls += 1
        with trio.CancelScope(shield=True):  # who wants in may give up, but the other gives its caches up now
            with trio.move_on_after(_RECALL_S_MAX), DELAYS.during("recall", mount.label):
                await recalled.wait()
            mount.exclusive = False
        if not recalled.is_set():
            await self.close(mount)

    def disconnected(self, mount: Mount, peer: MountPeer) -> None:
        """A connection ended; the session waits for the next."""
        if mount.peer is peer:
            mount.peer, mount.has_hung_up = None, True
            mount.away_since = trio.current_time()
            mount.recalled.set()

    async def close(self, mount: Mount) -> None:
        """End a session for good."""
        mount.recalled.set()
        self._ended_at = trio.current_time()
        if self._mounts.pop(mount.session, None) is None:
            return
        self._orphans.release_all(mount.session)
        self.measures.forget(mount.session)
        await self._metadata.perform(CloseSession(mount.session))
        if mount.peer is not None:
            mount.peer.disconnect()

    def closed(self, session: SessionId) -> None:
        """The state has this session no more: if it was not we who ended it, this node was given up."""
        mount = self._mounts.get(session)
        if mount is not None:
            self._forget(mount)

    def _forget(self, mount: Mount) -> None:
        del self._mounts[mount.session]
        self.measures.forget(mount.session)
        self._orphans.release_all(mount.session)
        if mount.peer is not None:
            mount.peer.disconnect()

    def orphaned(self, numbers: tuple[InodeNumber, ...], by: SessionId) -> None:
        """These lost their last name: tell everybody else here who may hold them."""
        if not self.loaded.is_set():
            return  # nobody knows who may hold them: load() takes every orphan in
        for number in numbers:
            self._orphans.add(number, self._mounts)
        for mount in self._mounts.values():
            if mount.session != by and mount.peer is not None:
                mount.peer.push(Orphaned(numbers))

    async def run(self) -> None:
        """Give up those who stay away, and recall who is exclusive when another region may change something."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.recalling.run)
            await self._look_on()

    async def _look_on(self) -> None:
        while True:
            await next_beat(_LOOK_S)
            if not self._may_be_exclusive:
                await self.expect_others()
            now = trio.current_time()
            self._grant(now)
            for mount in self.all():
                if mount.peer is None and now - mount.away_since > _GRACE_S:
                    await self.close(mount)

    def _grant(self, now: float) -> None:
        """Give who is left alone what a mount has that has always been."""
        if len(self._mounts) != 1 or self._admission.locked() or now - self._ended_at < _SETTLED_S:
            return
        (mount,) = self._mounts.values()
        if mount.peer is None or mount.exclusive or not (mount.takes_grants and self._may_be_exclusive):
            return
        if self._is_unhindered(mount):
            mount.exclusive = True
            mount.peer.push(Granted())


def _is_all_ours(state: State) -> bool:
    """Whether no other region may change anything, and none is waited for: what a mount held back nobody would have.

    Nor are there borders of realms: a mount does not know them, and would answer a rename that is refused there.
    """
    region = state.volume.region
    realms = region_rows.realms(state).values()
    return len(realms) <= 1 and all(
        (one.home, one.mode) == (region, RealmMode.HOME)
        and one.level < GeoLevel.QUORUM
        and not (one.forwards or one.closed)
        for one in realms
    )


def _cut(problems: Sequence[str]) -> tuple[str, ...]:
    """As many, and as much of each, as a Welcome has room for."""
    shown = tuple(shown_text(text)[:WELCOME_PROBLEM_CHARACTERS_MAX] for text in problems[:WELCOME_PROBLEMS_MAX])
    more = len(problems) - len(shown)
    return (*shown, f"{more} more: see `dwd status`") if more else shown
