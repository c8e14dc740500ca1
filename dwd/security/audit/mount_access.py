"""The authorization and recording of accesses through mounts, in a node's root daemon (ADR 54)."""

import errno
import hashlib
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

import attrs
import msgspec
import trio

from dwd.cluster.users import Users
from dwd.model.cluster_version import AUDITED_MOUNTS
from dwd.model.errors import DwError, NamespaceRefusal, NotPermitted, StoreFailed
from dwd.model.escaping import read_name
from dwd.model.ids import InodeNumber
from dwd.model.mount_audit import AuditPolicy, FileAccess, FilePath
from dwd.model.user import Grant
from dwd.security.audit.core.file_paths import PathFinder
from dwd.security.audit.core.records import Event, escaped_path
from dwd.security.audit.trail import AuditTrail
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire import health, metrics_node
from dwd.wire.admin.audit import OK
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.users import CREDENTIAL_CACHE_S
from dwd.wire.clients import Client, ClientKind
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

AUDITED_DIRECTORIES: Final = "audited directories"
DIRECTORIES_MAX: Final = 64
_FINDING_S: Final = 600.0
_OUTCOMES: Final = ("recorded", "denied", "failed")


class AuditedDirectory(msgspec.Struct, frozen=True):
    """The document of an audited directory. It applies to that inode if it moves, and to any other at that path."""

    path: str  # escaped
    number: InodeNumber
    since: int


@attrs.define(eq=False)
class MountAuditing:
    """What the mount connections of a daemon or a group process need: the policy, and a means to record."""

    policy: AuditPolicy | None
    record: Callable[[Sequence[FileAccess]], Awaitable[float]]  # see AccessRecorder.record
    observers: set[Callable[[], None]] = attrs.Factory(set)  # one for each connection

    def set_policy(self, policy: AuditPolicy | None) -> None:
        """Replace the policy, and notify the connections if it differs."""
        if policy != self.policy:
            self.policy = policy
            for notify in list(self.observers):
                notify()


class AccessRecorder:
    """The decisions about accesses, from a copy of the rules that `reload` keeps current."""

    def __init__(self, metadata: Metadata, trail: AuditTrail, users: Users, auditing: MountAuditing) -> None:
        self.documents = Documents(metadata, AUDITED_DIRECTORIES, AuditedDirectory, DIRECTORIES_MAX)
        self.is_protected = False
        self._metadata, self._trail, self._users, self._auditing = metadata, trail, users, auditing
        self._numbers: frozenset[InodeNumber] = frozenset()
        self._prefixes: tuple[bytes, ...] = ()
        self._expiries: dict[str, int] = {}  # of the grants, by user name and by uid:N
        self._names: dict[int, str] = {}
        self._paths = PathFinder()
        self._fresh_until = self._denied_until = -math.inf
        self._outcomes = Counter[str]()

    def reload(self) -> None:
        """Read the profiles, grants and directories from this node's state."""
        self.is_protected, directories = self._users.access_rules().is_protected, self.documents.all().values()
        self._numbers = frozenset(directory.number for directory in directories)
        self._prefixes = tuple(read_name(directory.path).rstrip(b"/") + b"/" for directory in directories)
        self._expiries, self._names = {}, {}
        if not (self.is_protected or directories):
            self._auditing.set_policy(None)
            return
        users = self._users.stored()
        expiries = (user.grant.expires if isinstance(user.grant, Grant) else 0 for user in users)
        for expires, user in sorted(zip(expiries, users, strict=True), key=lambda pair: pair[0]):
            self._names[user.identity.uid] = user.identity.name  # of several, the one whose grant lasts longest
            if expires and self.is_protected:
                self._expiries[user.identity.name] = self._expiries[f"uid:{user.identity.uid}"] = expires
        digest = hashlib.sha256(msgspec.msgpack.encode((list(directories), self._expiries))).digest()
        self._auditing.set_policy(AuditPolicy(self.is_protected, digest))

    def granted_s(self, caller: str) -> float:
        """Return for how long a user, or uid:N, may still access files."""
        return self._expiries.get(caller, 0) - self._users.now() if self.is_protected else math.inf

    def objection(self, client: Client) -> str:
        """Return why a client cannot be admitted, or an empty string."""
        if self._auditing.policy is None or client.kind not in {ClientKind.MOUNT, ClientKind.SNAPSHOT_MOUNT}:
            return ""
        if not client.is_auditable:
            return "the volume has audited directories, which this mount's release does not support; upgrade it"
        return no_grant(client.user) if client.user and self.granted_s(client.user) <= 0 else ""

    async def record(self, accesses: Sequence[FileAccess]) -> float:
        """Record durably those accesses that are audited, and return for how many seconds all are authorized.

        Raises:
            NamespaceRefusal: EACCES, a grant is missing.
            DwError: the log cannot be written, or the grants cannot be confirmed.
        """
        if self.is_protected and (now := trio.current_time()) >= self._fresh_until:
            await self._metadata.refresh()
            self._fresh_until = now + CREDENTIAL_CACHE_S
        granted_s = min(map(self._authorized_s, accesses))
        outcome = OK if granted_s > 0 else NotPermitted.code
        if events := [event for access in accesses if (event := self._event(access, outcome)) is not None]:
            try:
                await self._trail.record_durably(*events)
            except DwError as failure:
                self._outcomes["failed"] += len(events)
                raise StoreFailed(f"the access cannot be recorded in the audit log: {failure}") from failure
            self._outcomes["recorded" if granted_s > 0 else "denied"] += len(events)
        if granted_s <= 0:
            self._denied_until = trio.current_time() + _FINDING_S
            raise NamespaceRefusal(errno.EACCES, "protected files require a grant")
        return granted_s

    def _authorized_s(self, access: FileAccess) -> float:
        principal = access.principal
        token_s = self.granted_s(principal.user) if principal.user else math.inf
        if principal.is_squashed or access.uid is None:
            return token_s
        return min(token_s, self.granted_s(f"uid:{access.uid}"))

    def _event(self, access: FileAccess, outcome: str) -> Event | None:
        paths = [self._paths.from_root(self._metadata.state, path) for path in (access.subject, access.target) if path]
        if not (self.is_protected or any(map(self._is_audited, paths))):
            return None
        principal, uid = access.principal, access.uid
        detail = {**access.detail, "host": principal.host}
        if uid is not None:
            detail["uid"] = str(uid)
        if access.target is not None:
            detail["target"] = escaped_path(paths[1].path)
        if not all(path.is_verified for path in paths):
            detail["path_verified"] = "false"
        return Event(
            kind="access",
            action=access.action.value,
            outcome=outcome,
            user=principal.user or ("" if uid is None else self._names.get(uid, f"uid:{uid}")),
            source=principal.host if principal.user else "",
            via="mount",
            path=escaped_path(paths[0].path or b"/"),
            detail=detail,
        )

    def _is_audited(self, path: FilePath) -> bool:
        if path.may_be_elsewhere:
            return bool(self._numbers)
        return (path.path + b"/").startswith(self._prefixes) or not self._numbers.isdisjoint(path.directories)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding after a refusal."""
        if trio.current_time() < self._denied_until:
            yield Symptom(health.ACCESS_DENIED, "mounts", "a user without a grant tried to access protected files")

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        yield Reading(metrics_node.MOUNT_ACCESSES, {(outcome,): self._outcomes[outcome] for outcome in _OUTCOMES})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row while mounts are audited."""
        if self._auditing.policy is not None and self._metadata.state.version >= AUDITED_MOUNTS:
            extent = "all files" if self.is_protected else f"directories: {len(self._prefixes)}"
            detail = f"{extent}; " + ", ".join(f"{self._outcomes[outcome]} {outcome}" for outcome in _OUTCOMES)
            yield ProtectionRow(subject="audited mounts", ok=not self._trail.problem, last_success=None, detail=detail)


def no_grant(caller: str) -> str:
    """Return the refusal of a user, or of uid:N, who has no grant."""
    if caller.startswith("uid:"):
        problem, name = f"no user with uid {caller.removeprefix('uid:')} has one", "NAME"
    else:
        problem, name = f"user {caller} has none", caller
    return f"protected files require a grant, and {problem}; run `dwd compliance grant {name} --reason TEXT`"
