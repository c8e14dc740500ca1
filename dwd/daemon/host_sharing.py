"""The owner's service to other hosts: its listener, and the switch to sessions that survive a takeover (ADR 50)."""

import logging
import math
from collections.abc import Iterator
from typing import Final

import msgspec
import trio

from dwd.daemon.config import NOWHERE, ServeOptions
from dwd.daemon.ownership import Ownership
from dwd.daemon.peering import Peering
from dwd.daemon.standby_roster import StandbyRoster
from dwd.model import cluster_version
from dwd.model.cluster import parse_address
from dwd.model.errors import DwError, NoSpace, StoreFailed
from dwd.monitoring.rejections import Rejections
from dwd.servers.mount.services import MountServices
from dwd.servers.peer.hosts import HostServer
from dwd.statemachine.schema.commands import CloseSession
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import ADMIN_SOCKET, DataDirectory
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.free_port import free_address
from dwd.system.net.group_sockets import connect_local
from dwd.system.net.peer_listener import open_peer_listener
from dwd.system.pki.transient_ca import TransientCa
from dwd.system.runtime.background import Attempt, run_loop, run_periodic
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading
from dwd.wire.remote_mount import HEARTBEAT_S, Enrolled, StandbyStatus

_RENEWAL_S: Final = 5.0  # between checks; a corrected clock can invalidate the certificate
_RETRY_S: Final = 1.0
_HANDOVER_INTERVAL_S: Final = 600.0  # an attempt pauses all mounts
_NAME: Final = "volume"
_ANY_HOST: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104 - compared, not bound

_log = logging.getLogger("dwd.daemon")


class _Shared(msgspec.Struct, frozen=True):
    """The permanent record that no mount is exclusive, or sees a change that the database lacks."""

    daemons: tuple[str, ...] = ()  # the owner and the standbys that it expects


class HostSharing:
    """The service of one owner."""

    def __init__(  # noqa: PLR0913, PLR0917 - one parameter per service
        self,
        data_dir: DataDirectory,
        locations: BrickLocations,
        options: ServeOptions,
        peering: Peering,
        metadata: Metadata,
        files: MountServices,
        rejections: Rejections,
        standbys: list[str],
        ownership: Ownership,
    ) -> None:
        self._options = options
        self._metadata = metadata
        self._files = files
        self._ownership, self._mounts = ownership, files.mounts
        self._documents = Documents(metadata, "shared volumes", _Shared, 1)
        self._ca = TransientCa(locations.identity.volume, SystemClock())
        self._server = HostServer(
            files,
            peering.mount_server,
            rejections,
            lambda: connect_local(data_dir.path / ADMIN_SOCKET, "the owner"),
            ownership.secret,
            self._share,
            lambda status: self._roster.record(status, trio.current_time()),
            standbys,
        )
        self._address = self._problem = ""
        self._roster = StandbyRoster((), "", 0)
        self._status = StandbyStatus(ownership.daemon)
        self._next_handover = -math.inf

    async def begin(self) -> None:
        """Decide which sessions continue, before anything is served."""
        metadata, is_takeover = self._metadata, self._ownership.is_takeover
        if (shared := self._documents.get(_NAME)) is not None:
            self._roster = StandbyRoster(shared.daemons, self._ownership.owner(), trio.current_time())
            self._roster.record(self._status, trio.current_time())
            await self._mounts.share_with_standbys()
            self._mounts.resume_shared(is_takeover=is_takeover)
        elif is_takeover:  # their caches may hold changes that the database never received
            for session in [session for session, record in metadata.state.sessions() if not record.daemon]:
                await metadata.perform(CloseSession(session))

    async def _share(self) -> None:
        if self._documents.get(_NAME) is None:
            version = self._metadata.state.version
            cluster_version.require(version, cluster_version.MANY_HOSTS, "mounts on other hosts")
            await self._mounts.share_with_standbys()
            await self._documents.update(_NAME, lambda shared: shared or _Shared())

    def may_serve(self) -> bool:
        """Return whether to serve mounts. A full disk would fail the changes of all hosts, so it begins a handover."""
        if (shipper := self._ownership.shipper) is None:
            return False
        if self._server.standbys and (now := trio.current_time()) > self._next_handover:
            try:
                self._files.space.check_metadata()
            except (NoSpace, StoreFailed) as error:
                if self._roster.ready(now) - {self._ownership.daemon}:
                    _log.warning("leaving the volume to a standby: %s", error)
                    self._next_handover = now + _HANDOVER_INTERVAL_S
                    shipper.suspend()
        return shipper.has_lease()

    async def _keep_roster(self) -> None:
        """Store the roster, so that the next owner knows which daemons are missing."""
        if (shared := self._documents.get(_NAME)) is None:
            return
        self._roster.record(self._status, trio.current_time())
        self._roster.advance(trio.current_time(), is_serving=self.may_serve())
        if shared.daemons != self._roster.names and self.may_serve():
            with trio.move_on_after(HEARTBEAT_S), Attempt("standby-roster"):
                await self._documents.update(_NAME, lambda _: _Shared(self._roster.names))

    async def stopping(self) -> None:
        """Leave the roster."""
        self._status = StandbyStatus(self._ownership.daemon, is_stopping=True)
        await self._keep_roster()

    def enroll(self, access_key: str, csr: bytes) -> Enrolled:
        """Issue a mount certificate. Raises BadRequest."""
        return Enrolled(self._ca.issue_mount(access_key, csr), self._ca.credentials.authority)

    async def run(self) -> None:
        """Serve other hosts until cancelled. A failure does not affect the mounts on this host."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_periodic, "certificate-renewal", _RENEWAL_S, self._ca.renew)
            nursery.start_soon(run_periodic, "standby-roster", HEARTBEAT_S, self._keep_roster)
            await run_loop("host-listener", self._listen_or_report)

    async def _listen_or_report(self) -> None:
        with Attempt("host-listener", DwError) as attempt:
            await self._listen()
        self._problem = str(attempt.failure)
        await trio.sleep(_RETRY_S)

    async def _listen(self) -> None:
        options, own_host = self._options, self._ownership.own_host
        if options.listen == NOWHERE:
            await trio.sleep_forever()
        address = parse_address(options.listen or free_address(None, own_host))
        async with open_peer_listener(address.host, address.port, self._ca.credentials) as listener:
            reachable = type(address)(own_host, address.port) if address.host in _ANY_HOST else address
            published = options.advertise or reachable.text
            await trio.to_thread.run_sync(self._ownership.publish, published, abandon_on_cancel=True)
            self._address, self._problem = published, ""
            _log.info("serving other hosts at %s", published)
            await self._server.serve(listener)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding while other hosts cannot connect, and for each that cannot take over."""
        yield from self._roster.symptoms(trio.current_time())
        if self._problem:
            yield Symptom(health.OWNER_NOT_LISTENING, "owner", f"other hosts cannot mount the volume: {self._problem}")

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        yield Reading(metrics_node.DATABASE_STANDBYS, {(): len(self._server.standbys)})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row."""
        hosts = ", ".join(sorted(self._server.standbys)) or "none"
        problem = next((symptom.text for symptom in self.symptoms()), "")
        detail = problem or f"{hosts}; the owner's address is {self._address or 'not published'}"
        yield ProtectionRow(subject="standbys", ok=not problem, last_success=None, detail=detail)
