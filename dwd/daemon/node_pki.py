"""A node's part in CA rotation: its CA files, its certificate and its connections."""

from collections.abc import Awaitable, Callable, Iterable

import attrs
import trio
from msgspec.structs import replace

from dwd.cluster.rotation_plan import RotationStep
from dwd.model.errors import NodesUnavailable, NotLeader
from dwd.model.ids import NodeId, VolumeId
from dwd.ports import WallClock
from dwd.servers.peer.server import PeerGateway
from dwd.statemachine.cluster.ca import is_rotating
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.io.remote_brick import BrickConnectionPool
from dwd.system.net.peer_links import PeerLinks
from dwd.system.pki import certificates
from dwd.system.pki.ca_files import Issuer
from dwd.system.pki.certificates import CertificateAuthority
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.system.pki.credentials import Credentials
from dwd.wire.peer_messages import CaStatusReply, TakeAuthority


@attrs.define(eq=False)
class NodePki:
    """The implementation of the `LocalCa` port."""

    _volume: VolumeId
    _clock: WallClock
    _state: State
    _cluster_dir: ClusterDirectory
    _credentials: Credentials
    _issuer: Issuer
    _links: PeerLinks
    _brick_pools: Callable[[], Iterable[BrickConnectionPool]]
    _leader: Callable[[], NodeId]
    _renew: Callable[[], Awaitable[None]]  # renews this node's certificate from the signing CA
    _are_groups_current: Callable[[], Awaitable[bool]]  # `are_links_current` of the group processes
    gateway: PeerGateway | None = None  # set once the node is listening
    _writing: trio.Lock = attrs.field(factory=trio.Lock)

    def fingerprint(self, certificate: bytes) -> bytes:
        """Return the fingerprint of a CA certificate. Raises CorruptIdentity."""
        return certificates.fingerprint(certificate)

    @property
    def are_links_current(self) -> bool:
        """Whether every connection of this process uses its current credentials."""
        return self._links.are_current and all(pool.are_current for pool in self._brick_pools())

    async def status(self) -> CaStatusReply:
        """Return this node's CA status. Raises CorruptIdentity."""
        async with self._writing:
            status = await trio.to_thread.run_sync(lambda: self._cluster_dir.authorities.status(current=False))
        # Checked last, because the certificate may have been renewed in the meantime.
        in_groups = await self._are_groups_current()
        return replace(status, current=in_groups and self.are_links_current)

    async def make(self) -> tuple[bytes, bytes]:
        """Create and store a new CA, and return its certificate and key (PEM). Raises StoreFailed."""
        authority = certificates.make_authority(self._volume, self._clock.now_ns())
        await self._store(authority)
        return authority.certificate, authority.key

    async def keep(self, sender: NodeId, request: TakeAuthority) -> None:
        """Store a CA created by another node.

        Raises:
            NotLeader: the sender is not the known leader, and the leader may have created another CA since.
            BadRequest: the CA is invalid.
            NodesUnavailable: this node is in the middle of a rotation to a different CA.
            StoreFailed: the CA cannot be stored.
        """
        if sender != self._leader():
            raise NotLeader(f"node {sender} is not the leader known to the receiving node")
        offered = CertificateAuthority(request.certificate, request.key)
        certificates.check_authority(offered, self._volume)
        record = self._state.ca_rotation()
        if record is not None and is_rotating(self._state) and record.new != offered.certificate:
            raise NodesUnavailable("a rotation to a different certificate authority is in progress")
        await self._store(offered)

    async def _store(self, authority: CertificateAuthority) -> None:
        async with self._writing:
            await trio.to_thread.run_sync(self._cluster_dir.authorities.offer, authority)

    async def key_of(self, certificate: bytes) -> bytes:
        """Return the key (PEM) of a CA, or b"" if this node does not have it. Raises CorruptIdentity."""
        async with self._writing:
            found = await trio.to_thread.run_sync(self._cluster_dir.authorities.find, certificate)
        return b"" if found is None else found.key

    async def do(self, step: RotationStep, certificate: bytes) -> None:
        """Perform one step of the rotation to a CA. Raises DwError if the step cannot be done now."""
        if step is RotationStep.SHOW_NEW:
            await self._renew()
            self._renew_links()
            return
        async with self._writing:
            await trio.to_thread.run_sync(self._change_files, step, certificate)
            self._credentials.reload()
            self._issuer.reload()
        if step is RotationStep.TAKE_NEW_ONLY:
            if self.gateway is not None:
                self.gateway.hang_up_distrusted()
            self._renew_links()

    def _change_files(self, step: RotationStep, certificate: bytes) -> None:
        files = self._cluster_dir.authorities
        if step is RotationStep.TAKE_BOTH:
            files.trust([*files.trusted(), certificate])
        elif step is RotationStep.SIGN_WITH_NEW:
            files.sign_with(certificate)
        else:
            files.trust_only(certificate)

    def _renew_links(self) -> None:
        """Reconnect to peers, because existing connections still use the old certificate."""
        self._links.renew()
        for pool in self._brick_pools():
            pool.renew()
