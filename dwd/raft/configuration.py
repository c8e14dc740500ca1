"""Raft group configurations and membership changes, as pure values.

`dwd.raft.membership` determines when a configuration takes effect.

A change of voters passes through a joint configuration, in which every decision needs a majority of both the old and
the new voters. The leader leaves it automatically by appending a second entry. Learners do not vote, so a change that
affects only learners takes a single entry.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import msgspec

from dwd.model.errors import BadRequest, CorruptWal, NotSafe
from dwd.model.ids import LogIndex, NodeId
from dwd.model.invariants import invariant
from dwd.raft.quorum import Voters

MEMBERS_MAX: Final = 256  # a hard limit, because the leader keeps a pipeline for each member


class ChangeKind(IntEnum):
    """The role that a membership change gives a node."""

    VOTER = 0
    LEARNER = 1  # receives the log but does not vote
    WITNESS = 2  # votes, and becomes leader only to pass its log to a full voter
    REMOVE = 3


class MemberChange(msgspec.Struct, frozen=True, array_like=True):
    """The change to one node within a membership change."""

    kind: ChangeKind
    node: NodeId


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of a group, each list sorted. The configuration is joint while `outgoing` is not empty.

    `learners_next` lists outgoing voters that become learners when the joint configuration is left. Each of `witnesses`
    is also in `voters` or `outgoing`.
    """

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    witnesses: tuple[NodeId, ...] = ()

    @property
    def is_joint(self) -> bool:
        """Whether decisions need a majority of both the old and the new voters."""
        return bool(self.outgoing)

    @property
    def quorum(self) -> Voters:
        """The voter sets that form a quorum."""
        return Voters(frozenset(self.voters), frozenset(self.outgoing))

    @property
    def members(self) -> frozenset[NodeId]:
        """All nodes that receive the log."""
        return frozenset((*self.voters, *self.outgoing, *self.learners))

    def votes(self, node: NodeId) -> bool:
        """Return whether a node is a voter, incoming or outgoing."""
        return node in self.voters or node in self.outgoing

    def may_lead(self, node: NodeId) -> bool:
        """Return whether a node can be asked to lead. An outgoing voter can until it has been removed."""
        return self.votes(node) and node not in self.witnesses

    def may_borrow(self, node: NodeId) -> bool:
        """Return whether a node may serve reads under the leader's lease.

        A node that is being removed may not, because it stops receiving entries. Nor may a learner in a group with a
        single voter: after a restart, that voter proceeds alone and waits for no other node.
        """
        stays = node in self.learners or node in self.learners_next
        return node in self.voters or (stays and len(self.voters) > 1)

    def changed(self, changes: Iterable[MemberChange]) -> "Configuration":
        """Return the first configuration of a change: joint, or final if the voters stay the same.

        Raises:
            BadRequest: the changes conflict with each other or with this configuration, or have no effect.
            NotSafe: no voter that can lead would remain, or witnesses alone would form a majority.
        """
        invariant(not self.is_joint, "R14", ("membership change during a joint configuration", self))
        target = _TargetMembers(self)
        for change in changes:
            target.take(change)
        voters, learners, witnesses = frozenset(target.voters), frozenset(target.learners), frozenset(target.witnesses)
        _check_target(voters, learners, witnesses)
        old = frozenset(self.voters)
        if voters == old and learners == frozenset(self.learners):
            raise BadRequest("nothing to change: the members already have the requested roles")
        if voters == old:
            return Configuration(self.voters, (), _ordered(learners), (), self.witnesses)
        return Configuration(
            _ordered(voters),
            self.voters,
            _ordered(learners - old),
            _ordered(learners & old),
            _ordered(witnesses | frozenset(self.witnesses)),
        )

    def left(self) -> "Configuration":
        """Return the configuration that results from leaving this joint configuration."""
        learners = _ordered(frozenset((*self.learners, *self.learners_next)))
        return Configuration(self.voters, (), learners, (), tuple(n for n in self.witnesses if n in self.voters))


class IndexedConfiguration(msgspec.Struct, frozen=True, array_like=True):
    """A configuration and the index of the entry that introduced it (0 for the initial configuration)."""

    index: LogIndex
    configuration: Configuration


class _TargetMembers:
    """The member sets that result from a list of changes."""

    def __init__(self, start: Configuration) -> None:
        self.voters = set(start.voters)
        self.learners = set(start.learners)
        self.witnesses = set(start.witnesses)
        self._named: set[NodeId] = set()

    def take(self, change: MemberChange) -> None:
        """Apply one change."""
        node = change.node
        if node < 1:
            raise BadRequest(f"{node} is not a valid node ID")
        if node in self._named:
            raise BadRequest(f"node {node} appears twice in one membership change")
        self._named.add(node)
        known = node in self.voters or node in self.learners
        if known and change.kind is not ChangeKind.REMOVE:
            self._check_kind(change)
        if not known and change.kind is ChangeKind.REMOVE:
            raise BadRequest(f"node {node} is not a member")
        for group in (self.voters, self.learners, self.witnesses):
            group.discard(node)
        if change.kind in (ChangeKind.VOTER, ChangeKind.WITNESS):
            self.voters.add(node)
        if change.kind is ChangeKind.WITNESS:
            self.witnesses.add(node)
        if change.kind is ChangeKind.LEARNER:
            self.learners.add(node)

    def _check_kind(self, change: MemberChange) -> None:
        """Reject a switch between witness and full member: what a node stores is fixed when it joins."""
        if (change.node in self.witnesses) != (change.kind is ChangeKind.WITNESS):
            raise BadRequest(
                f"node {change.node} cannot change between witness and full member; remove it and join it again"
            )


def _check_target(voters: frozenset[NodeId], learners: frozenset[NodeId], witnesses: frozenset[NodeId]) -> None:
    if len(voters) + len(learners) > MEMBERS_MAX:
        raise BadRequest(f"a group can have at most {MEMBERS_MAX} members")
    if not voters - witnesses:
        raise NotSafe("no voter that can become leader would remain; add a storage node first")
    if len(witnesses) > len(voters) // 2:
        raise NotSafe(
            f"{len(witnesses)} witnesses out of {len(voters)} voters would form a majority on their own, and "
            "witnesses cannot lead; add a storage node or remove a witness first"
        )


def _ordered(nodes: frozenset[NodeId]) -> tuple[NodeId, ...]:
    return tuple(sorted(nodes))


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Configuration)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode the data of a CONFIGURATION entry."""
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Decode the data of a CONFIGURATION entry.

    Raises:
        CorruptWal: the data is not a valid configuration.
    """
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise CorruptWal(f"a configuration entry cannot be decoded: {error}") from error
