"""The authorization of one mount connection: its owner, and the scope, path and audit checks of its requests."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from msgspec.structs import replace

from dwd.model.cluster_version import AUDITED_MOUNTS, MAPPED_READS, SCOPED_TOKENS
from dwd.model.errors import BadRequest, NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.limits import TICKET_S
from dwd.model.mount_audit import Principal
from dwd.servers.mount.audit_guard import AuditGuard
from dwd.servers.mount.inflight import CHANGES, Incoming
from dwd.servers.mount.partitions import check_query
from dwd.servers.mount.path_guard import UnknownPath
from dwd.servers.mount.responder import Responder
from dwd.servers.mount.scope_guard import ScopeGuard
from dwd.servers.mount.services import MountServices, Origin
from dwd.statemachine.schema.state import State
from dwd.storage.files.read_maps import Recipient
from dwd.wire import messages as wire
from dwd.wire.clients import Client, ClientKind, kind_of

Preparation: TypeAlias = Callable[[], Awaitable[None]]


class DeletedInode(NamespaceRefusal):
    """A scoped mount has asked for an inode that is gone or in the trash. It is told only that there is none."""


class Authorizer:
    """The identity and the guards of one connection, whatever its role."""

    def __init__(self, services: MountServices, origin: Origin, responder: Responder) -> None:
        self._services = services
        self._responder = responder
        self.origin = origin
        self.scope_guard = self._scope_guard()
        self.relayed_for: Principal | None = None  # as the relaying daemon has named it
        self._relayed_node: int | None = None  # whose mount socket that owner has
        self._audit_guard: AuditGuard | None = None  # of a mount; gateways and drills are recorded otherwise
        self._takes_audit_policy = False

    def _scope_guard(self) -> ScopeGuard | None:
        services, scope = self._services, self.origin.scope
        return (
            None if scope is None else ScopeGuard(scope, services.metadata.state, services.links, services.partitions)
        )

    def introduce(self, request: wire.Identify | wire.Confine) -> bool:
        """Accept what a relaying daemon says about the mount. Return False if the sender may not say it."""
        if self.origin.is_remote:
            return False
        if isinstance(request, wire.Identify):
            is_first, self.relayed_for = self.relayed_for is None, request.principal
            self._relayed_node = request.node if isinstance(request, wire.IdentifyLocal) else None
            return is_first
        if self._services.metadata.state.version < SCOPED_TOKENS:
            return False
        self.origin = Origin(user=request.scope.user, scope=request.scope)
        self.scope_guard = self._scope_guard()
        return True

    def introductions(self) -> list[wire.Request]:
        """Return the messages that let another group authorize the requests that this connection relays."""
        ahead: list[wire.Request] = [] if self.origin.scope is None else [wire.Confine(self.origin.scope)]
        if (version := self._services.metadata.state.version) >= MAPPED_READS and self._is_local:
            ahead.insert(0, wire.IdentifyLocal(self.origin.principal, self._services.maps.node))
        elif version >= AUDITED_MOUNTS:
            ahead.insert(0, wire.Identify(self.origin.principal))
        return ahead

    @property
    def _is_local(self) -> bool:
        """Whether the client has this node's mount socket. A host name would not show that, since two can be equal."""
        is_relayed_from_elsewhere = self.relayed_for is not None and self._relayed_node != self._services.maps.node
        return not self.origin.is_remote and not is_relayed_from_elsewhere

    def enter(self, label: str, version: int) -> None:
        """Admit the client that a greeting names. Raises NotPermitted."""
        origin = self.origin
        is_remote = origin.user is not None or bool(self.relayed_for and self.relayed_for.user)
        self.enter_as(Client(kind_of(label, version, is_remote=is_remote), label, origin.pid, origin.host), version)

    def enter_as(self, client: Client, version: int) -> None:
        """Admit a client until leave() is called. Raises NotPermitted."""
        services, principal = self._services, self.relayed_for or self.origin.principal
        if client.kind in {ClientKind.MOUNT, ClientKind.SNAPSHOT_MOUNT}:
            client = replace(client, user=principal.user, is_auditable=version >= AUDITED_MOUNTS)
            is_snapshot = client.kind is ClientKind.SNAPSHOT_MOUNT
            self._audit_guard = AuditGuard(services.auditing, principal, client.label, is_snapshot=is_snapshot)
            services.auditing.observers.add(self._audit_changed)
        services.mounts.gate.enter(client, self._responder.disconnect)

    def leave(self) -> None:
        """Forget the client, if it was admitted."""
        self._services.mounts.gate.leave(self._responder.disconnect)
        self._services.auditing.observers.discard(self._audit_changed)

    def check(self, state: State, request: wire.Request) -> None:
        """Authorize a request to the live state or a snapshot's, immediately before it is served.

        Raises:
            UnknownPath: the caller must `find` it and check again.
            DwError: the request is refused.
        """
        live = self._services.metadata.state
        if live.partitions.in_use:
            check_query(live, request)
        if self.scope_guard is not None:
            if state is live and isinstance(request, wire.GetInode) and _is_deleted(state, request.number):
                raise DeletedInode(errno.ENOENT)
            self.scope_guard.check(state, request)
        if (audit_guard := self.active_audit) is not None:
            audit_guard.check_read(state, request)

    async def find(self, unknown: UnknownPath) -> None:
        """Search for a path that `check` needs. Raises DwError."""
        assert self.scope_guard is not None
        await self.scope_guard.paths.find(unknown)

    async def search_and_check(self, state: State, request: wire.Request) -> None:
        """Like `check`, but search for a path that is unknown."""
        while True:
            try:
                return self.check(state, request)
            except UnknownPath as unknown:
                await self.find(unknown)

    def preparation(self, incoming: Incoming) -> Preparation | None:
        """Return the next step that must precede the check of a change: a search for its paths, or its audit record.

        Raises:
            DwError: the change is invalid.
        """
        request = incoming.request
        if not isinstance(request, CHANGES):
            return None
        if self.scope_guard is not None and not incoming.is_searched:
            incoming.is_searched = True
            if unknown := self.scope_guard.unknown_paths(request):
                return partial(self._find_all, unknown)
        if (audit_guard := self.active_audit) is not None and not incoming.is_recorded:
            incoming.is_recorded = True
            if effects := audit_guard.unrecorded(self._services.metadata.state, request):
                return partial(audit_guard.record, self._services.metadata.state, request, effects)
        return None

    async def _find_all(self, unknown: list[UnknownPath]) -> None:
        while unknown:
            with suppress(NamespaceRefusal):  # the check of the change reports it
                await self.find(unknown.pop())

    def may_read(self, number: InodeNumber) -> bool:
        """Return whether the mount may receive the contents of an inode that it has not named."""
        return all(guard is None or guard.allows(number) for guard in (self.scope_guard, self.active_audit))

    def data_certificate(self) -> wire.DataCertificate:
        """Issue a certificate if the client is on this host. A remote one could keep it beyond its credential."""
        is_local = not self.origin.is_remote and self.relayed_for is None
        return self._services.data_certificate() if is_local else wire.DataCertificate()

    def may_locate(self, number: InodeNumber) -> bool:
        """Return whether other nodes would serve a file: not if only this one has its audit record or its path."""
        return self.active_audit is None and not (self.scope_guard is not None and self.scope_guard.needs_path(number))

    def recipient(self, *numbers: InodeNumber) -> Recipient:
        """Return what a map of some files may contain, once each has passed `check` or `may_read`."""
        principal, audit_guard = self.relayed_for or self.origin.principal, self.active_audit
        return Recipient(
            is_local=self._is_local,
            is_located=bool(principal.user) and all(map(self.may_locate, numbers)),
            valid_s=TICKET_S if audit_guard is None else min(TICKET_S, *map(audit_guard.allowed_s, numbers)),
        )

    def partition_map(self, start: int) -> wire.PartitionMap:
        """Return a page of the partitions that the mount may know of."""
        access = self._services.partitions
        return access.map_from(start) if self.scope_guard is None else self.scope_guard.partition_map(access, start)

    @property
    def active_audit(self) -> AuditGuard | None:
        """The audit guard, while this connection's accesses need records."""
        return None if self._services.auditing.policy is None else self._audit_guard

    async def access(self, state: State, request: wire.Access) -> wire.Reply:
        """Record an access that the mount announces. Raises DwError."""
        if self._audit_guard is None:
            raise BadRequest("only a mount announces its accesses")
        return await self._audit_guard.access(state, request)

    def with_audit_policy(self, welcome: wire.Welcome, version: int) -> wire.Welcome:
        """Add the audit policy if the mount supports it, and announce its changes from now on."""
        self._takes_audit_policy = self._audit_guard is not None and version >= AUDITED_MOUNTS
        return replace(welcome, audit=self._services.auditing.policy) if self._takes_audit_policy else welcome

    def _audit_changed(self) -> None:
        if self._audit_guard is not None:
            self._audit_guard.policy_changed()
        if self._takes_audit_policy:
            self._responder.reply(0, wire.AuditChanged(self._services.auditing.policy))


def _is_deleted(state: State, number: InodeNumber) -> bool:
    return state.find_inode(number) is None or state.is_in_trash(number)
