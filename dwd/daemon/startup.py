"""Node startup: create the volume, begin an epoch, register bricks and load earlier mount sessions.

A standalone node does this while it is being opened. A member of a multi-node cluster needs a leader, so it runs
startup as a task and mounts wait for it.
"""

import os
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.volume_identity import BrickLocation
from dwd.model.buckets import FIRST_BUCKET
from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BadConfig, BrickFault, NamespaceRefusal
from dwd.model.ids import BrickId, LogIndex, SessionId
from dwd.model.invariants import invariant
from dwd.model.topology import BrickAdminState, default_domain
from dwd.statemachine.schema.commands import MakeVolume, PutBrick, RaiseVersion
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.bucket_identity import make_bucket_brick, probe_new_brick
from dwd.storage.bricks.io.directory import BrickDirectory, open_brick
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.bricks.reprobe import probe_unseen
from dwd.storage.bricks.weights import default_weights
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.cas_retry import change_record, put
from dwd.storage.metadata.metadata import Metadata

_SEED_BITS: Final = 63
_SESSION_BYTES: Final = 16
_ROOT_MODE: Final = 0o755


@attrs.define(eq=False)
class NodeStartup:
    """The startup sequence for one run of the daemon."""

    metadata: Metadata
    locations: BrickLocations
    bricks: Bricks
    local_bricks: Mapping[BrickId, BrickDirectory]  # open bricks; unattached ones still need registering
    mounts: Mounts
    space: SpaceTracker
    announce: Callable[[], Awaitable[None]]  # publishes this node's own record
    buckets: Buckets

    async def perform(self, *, in_cluster: bool) -> None:
        """Run startup and return when this node can serve. In a cluster this requires a leader."""
        node = self.locations.identity.node
        if in_cluster:
            await self._open_session()
        if self.locations.identity.group:  # the root group provides the version, the nodes and the bricks
            await self.metadata.begin_epoch(node)
            await self.metadata.barrier()
            await self._serve()
            return
        if not self.metadata.state.exists:
            invariant(node == FIRST_NODE, "K5", "a joined node must have the cluster's existing state")
            seed = secrets.randbits(_SEED_BITS)
            await self.metadata.perform(MakeVolume(seed, os.geteuid(), os.getegid(), _ROOT_MODE))
        await self._adopt_version()
        if in_cluster:
            await self.announce()
        await self.metadata.begin_epoch(node)
        await self.metadata.barrier()  # an epoch must never be reused, even after a power failure
        weights = await self._new_weights()
        for location in self.locations.identity.bricks:
            await self._register(location, weights.get(location.id, 1.0))
        await self._register_bucket()
        await self.assign_domains()
        await self._serve()

    async def _serve(self) -> None:
        self.attach()
        if (bucket := self.buckets.present) is not None:
            await self.bricks.inspect(bucket.id)
        await probe_unseen(self.bricks)
        await self.space.measure()
        self.mounts.load()

    async def _register_bucket(self) -> None:
        """Record the bucket that a new volume was created with."""
        identity = self.locations.identity
        if identity.bucket and self.metadata.state.find_brick(FIRST_BUCKET) is None:
            made = await trio.to_thread.run_sync(make_bucket_brick, identity.bucket, identity.volume, FIRST_BUCKET)
            if warning := await trio.to_thread.run_sync(probe_new_brick, identity.bucket):
                self.mounts.notices.append(warning)
            await self.buckets.register(FIRST_BUCKET, identity.bucket, made.uuid)

    def check_bucket(self, url: str) -> None:
        """Check that an existing volume has the bucket that the command line names. Raises BadConfig."""
        record = self.buckets.present
        is_registered = self.metadata.state.find_brick(FIRST_BUCKET) is not None
        known = self.buckets.url(record.id) if record else "" if is_registered else self.locations.identity.bucket
        if url != known:
            remedy = f"its bucket is {known}" if known else "to migrate it, run `dwd brick add`"
            raise BadConfig(f"the volume in this data directory does not use {url}; {remedy}")

    async def _adopt_version(self) -> None:
        """Raise a sole node's cluster version to that of its identity.

        This gives a new volume its version, and completes a creation or finalization that a crash interrupted.
        """
        identity, state = self.locations.identity, self.metadata.state
        if identity.version > state.version and all(
            node.id == identity.node for node in state.nodes() if node.is_present
        ):
            with suppress(NamespaceRefusal):  # a node has just joined; `dwd health` reports the pending upgrade
                await self.metadata.perform(RaiseVersion(identity.version, (identity.node,)))

    async def enter_cluster(self) -> None:
        """Open a session and publish this node's record after the running node becomes a cluster member."""
        await self._open_session()
        await self.announce()

    async def _open_session(self) -> None:
        session = SessionId(secrets.token_bytes(_SESSION_BYTES))
        await self.metadata.open_session(session, self.locations.identity.node)

    def attach(self) -> None:
        """Add this node's registered bricks to the brick set, whether or not they could be opened."""
        known = self.bricks.records()
        for location in self.locations.identity.bricks:
            record = self.metadata.state.find_brick(location.id)
            if record is None or record.admin_state is BrickAdminState.REMOVED or location.id in known:
                continue
            self._attach(location.id, record)

    def _attach(self, number: BrickId, record: BrickRecord) -> None:
        identity, path, brick = self.locations.identity, self.locations.path(number), self.local_bricks.get(number)
        reopen = partial(open_brick, path, identity.volume, number)
        if brick is not None and record.uuid in {b"", brick.uuid}:
            self.bricks.attach(brick, record, reopen)
        else:
            problem = (
                "could not be opened at startup"
                if brick is None
                else "has this brick's id but is not the registered directory"
            )
            self.bricks.expect(record, reopen, f"{path} {problem}")

    async def _new_weights(self) -> dict[BrickId, float]:
        """Return the weights of the open bricks that have no record yet."""
        spaces = {}
        for number, brick in self.local_bricks.items():
            if self.metadata.state.find_brick(number) is None:
                with suppress(BrickFault):  # its first probe reports that
                    spaces[number] = await trio.to_thread.run_sync(brick.space)
        if not spaces:
            return {}
        weights = await default_weights(self.bricks, self.locations.identity.node, list(spaces.values()))
        return dict(zip(spaces, weights, strict=True))

    async def _register(self, location: BrickLocation, weight: float) -> None:
        """Create a brick's record the first time the brick is opened."""
        await change_record(self.metadata, lambda: self._registration(location.id, weight))
        record = self.metadata.state.find_brick(location.id)
        invariant(record is not None, "K1", location)
        if record is None or record.admin_state is BrickAdminState.REMOVED:  # left by a crash during removal
            await trio.to_thread.run_sync(self.locations.drop_place, location.id)

    def _registration(self, number: BrickId, weight: float) -> PutBrick | None:
        """Return the command that completes a brick's record, if needed. Never changes its admin state."""
        brick = self.local_bricks.get(number)
        uuid = b"" if brick is None else brick.uuid
        known = self.metadata.state.find_brick(number)
        if known is None:
            fields = (self.locations.identity.node, weight, BrickAdminState.ACTIVE, self._domain())
            return PutBrick(number, uuid, *fields, "", LogIndex(0))
        if known.uuid or not uuid or known.admin_state is BrickAdminState.REMOVED:
            return None
        return put(replace(known, uuid=uuid))

    def _domain(self) -> str:
        """Return this node's failure domain: from its record, or the default if it has none (standalone)."""
        node = self.locations.identity.node
        record = self.metadata.state.find_node(node)
        return default_domain(node).text if record is None else record.domain.text

    async def assign_domains(self) -> None:
        """Move bricks that have the default failure domain into their node's current domain."""
        for brick in list(self.metadata.state.bricks()):
            await change_record(self.metadata, partial(self._domain_update, brick.id))

    def _domain_update(self, number: BrickId) -> PutBrick | None:
        """Return the command that gives a brick its node's domain, or None if it is explicit or already correct."""
        node, domain = self.locations.identity.node, self._domain()
        default = default_domain(node).text
        brick = self.metadata.state.find_brick(number)
        if (
            brick is None
            or brick.node != node
            or brick.admin_state is BrickAdminState.REMOVED
            or brick.domain != default
        ):
            return None
        return None if domain == default else put(replace(brick, domain=domain))
