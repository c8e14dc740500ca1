"""The collectors of the security audit that need the running node. Imported by the first audit."""

import os
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, TypeVar

import attrs
import trio

from dwd.daemon.config import ServeOptions
from dwd.daemon.peering import Peering
from dwd.daemon.posture_host import host_collectors
from dwd.model.cluster_version import NEWEST, SPANNING_FEATURES
from dwd.model.errors import NotFound
from dwd.model.escaping import read_name
from dwd.model.identity import Role
from dwd.model.ids import SegmentId
from dwd.model.units import NS_PER_S
from dwd.partitions.fan_out import FanOut
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.security.audit.trail import AuditTrail
from dwd.security.posture.audit import Collector, in_thread
from dwd.security.posture.core import facts
from dwd.security.posture.io import processes
from dwd.security.posture.io.files import NodeFiles
from dwd.security.posture.io.listeners import probe_process
from dwd.security.posture.segment_sample import sample_segments
from dwd.servers.admin.services import AdminServices
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.wire import health
from dwd.wire.admin.audit import AuditVerifyReport, SinksReport
from dwd.wire.admin.command import Request
from dwd.wire.admin.group_statistics import SAMPLE

_GATEWAY: Final = "gateway "
_GATEWAY_PORT: Final = re.compile(r" (rest|s3)=\S+:(\d+)")
_PORT: Final = re.compile(r":(\d+)/")
_KINDS: Final[Mapping[str, facts.ListenerKind]] = {"rest": "rest", "s3": "s3"}

T = TypeVar("T")


def _from_memory(collect: Callable[[], T]) -> Callable[[], Awaitable[T]]:
    async def collector() -> T:
        await trio.lowlevel.checkpoint()
        return collect()

    return collector


@attrs.define(eq=False)
class NodeCollectors:
    """The collectors for one audit."""

    _data_dir: DataDirectory
    _options: ServeOptions
    _peering: Peering
    _metadata: Metadata
    _segments: Segments
    _admin: AdminServices
    _trail: AuditTrail
    _groups: Groups
    _partition_paths: PartitionPaths
    _verify_logs: Callable[[], Awaitable[AuditVerifyReport]]
    _list_sinks: Callable[[], Awaitable[SinksReport]]
    _probed: facts.Listeners | None = None

    @property
    def _files(self) -> NodeFiles:
        return NodeFiles(self._data_dir.path.absolute(), os.geteuid())

    def by_type(self) -> dict[type, Collector]:
        """Return a collector for each type of facts."""
        files = self._files
        clients, secrets = self._local_clients(), list(self._configured_secrets())
        mounts = {pid: label for pid, label in clients.items() if not label.startswith(_GATEWAY)}
        named = {os.getpid(): "the daemon"} | {pid: f"process {pid} ({label})" for pid, label in clients.items()}
        return host_collectors(files) | {
            facts.Sockets: in_thread(lambda: files.sockets(has_admin_group=self._options.admin_group is not None)),
            facts.KeyFiles: in_thread(lambda: files.key_files(secrets)),
            facts.SegmentSample: self._segment_sample,
            facts.Certificates: self._certificates,
            facts.Listeners: self._listeners,
            facts.Accounts: _from_memory(self._accounts),
            facts.JoinTokens: _from_memory(self._tokens),
            facts.AuditLogs: self._audit_logs,
            facts.AuditRetention: _from_memory(lambda: facts.AuditRetention(self._trail.settings.retention_days)),
            facts.Sinks: self._sinks,
            facts.CoreLimits: in_thread(lambda: processes.core_limits(named)),
            facts.MountFlags: in_thread(lambda: processes.mount_flags(mounts)),
            facts.Recoverability: _from_memory(self._recoverability),
            facts.Clock: _from_memory(self._clock),
            facts.Upgrade: _from_memory(self._upgrade),
        }

    def _local_clients(self) -> dict[int, str]:
        """Return the labels of this host's mounts and gateways, by process id. Remote mounts have none."""
        return {status.pid: status.label for status in self._admin.status_service.connected() if status.pid}

    def _configured_secrets(self) -> Iterator[Path]:
        if (token := self._options.metrics_token_file) is not None:
            yield token
        for sink in self._trail.sinks.values():
            named = (sink.key_file or sink.cert_file, sink.auth_file)
            yield from (Path(os.fsdecode(read_name(path))) for path in named if path)

    async def _listeners(self) -> facts.Listeners:
        if self._probed is None:
            own: dict[int, facts.ListenerKind] = {
                int(port): "metrics" for port in _PORT.findall(self._admin.status_service.metrics_at)
            }
            found = await trio.to_thread.run_sync(probe_process, os.getpid(), own, "peer")
            for client in self._admin.status_service.connected():
                if client.label.startswith(_GATEWAY):
                    if not client.pid:
                        raise NotFound(f"the process of the {client.label} is not visible to the daemon")
                    kinds = {int(port): _KINDS[api] for api, port in _GATEWAY_PORT.findall(client.label)}
                    found += await trio.to_thread.run_sync(probe_process, client.pid, kinds)
            self._probed = facts.Listeners(tuple(found))
        return self._probed

    async def _certificates(self) -> facts.Certificates:
        stored = await trio.to_thread.run_sync(self._files.certificates)
        presented = (
            facts.Certificate(f"the certificate of {listener.name}", listener.expires)
            for listener in (await self._listeners()).listeners
            if listener.expires is not None
        )
        return facts.Certificates((*stored, *presented))

    async def _segment_sample(self) -> facts.SegmentSample:
        samples = [await sample_segments(self._metadata.state, self._segments)]
        if self._metadata.state.version >= SPANNING_FEATURES:  # otherwise the rule `upgrade-pending` fails
            samples += (
                await FanOut(self._metadata, self._groups, self._partition_paths).each(SAMPLE, Request())
            ).complete()
        plaintext = sorted(SegmentId(segment) for sample in samples for segment in sample.plaintext)
        return facts.SegmentSample(sum(sample.count for sample in samples), tuple(plaintext))

    def _accounts(self) -> facts.Accounts:
        users = self._admin.users.stored()
        non_expiring = (
            user.identity.name for user in users if any(credential.expires is None for credential in user.credentials)
        )
        unscoped = (
            user.identity.name
            for user in users
            if user.identity.role is Role.MOUNT and not (user.scope and (user.scope.project or user.scope.squash))
        )
        return facts.Accounts(tuple(user.identity for user in users), tuple(non_expiring), tuple(unscoped))

    def _tokens(self) -> facts.JoinTokens:
        tokens = self._metadata.state.tokens()
        return facts.JoinTokens(tuple(token.expires / NS_PER_S for _, token in tokens if not token.node))

    async def _audit_logs(self) -> facts.AuditLogs:
        return facts.AuditLogs((await self._verify_logs()).logs if self._trail.is_enabled else None)

    async def _sinks(self) -> facts.Sinks:
        return facts.Sinks((await self._list_sinks()).sinks if self._trail.is_enabled else ())

    def _recoverability(self) -> facts.Recoverability:
        times = {row.subject: row.last_success for row in self._admin.overview.protection_rows()}
        drills = [time for subject, time in times.items() if time and re.fullmatch(r"(?!job )\S+ drill", subject)]
        return facts.Recoverability(times.get("backup"), max(drills, default=None))

    def _clock(self) -> facts.Clock:
        peering = self._peering
        return facts.Clock(
            peering.is_member,
            tuple(symptom.text for symptom in peering.symptoms() if symptom.code is health.CLOCK_SKEW),
        )

    def _upgrade(self) -> facts.Upgrade:
        codes = self._admin.health.report().codes
        failures = (row.summary for row in codes if row.code == health.UPGRADE_FAILED.name)
        return facts.Upgrade(self._metadata.state.version, NEWEST, tuple(failures))
