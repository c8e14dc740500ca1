"""The users, schedules, alert receivers and audit sinks that a restore or a recovery has suspended."""

import shlex
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar, cast

import attrs
import msgspec
from msgspec.structs import replace

from dwd.cluster.users import Users
from dwd.model.errors import NameTaken, NotFound, Refusal
from dwd.model.limits import JOBS_MAX, USERS_MAX
from dwd.model.secret_arguments import without_secrets
from dwd.model.user import User
from dwd.monitoring.alerting.core.receivers import RECEIVERS_MAX, Receiver
from dwd.operations.backup.core.document_rules import RECEIVERS, SCHEDULES, SINKS, USERS, suspended_kind
from dwd.operations.scheduler.core.jobs import Job, next_regular
from dwd.security.audit.core.settings import SINKS_MAX, Sink
from dwd.security.audit.trail import AuditTrail
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire import health, metrics_node
from dwd.wire.admin import backup as wire
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_T = TypeVar("_T", bound=msgspec.Struct)


@attrs.frozen
class _Kind(Generic[_T]):
    active: Documents[_T]
    suspended: Documents[_T]
    describe: Callable[[_T], str]


@attrs.frozen
class _Item:
    kind: _Kind[msgspec.Struct]
    key: str
    document: msgspec.Struct
    row: wire.SuspendedRow

    async def resume(self, document: msgspec.Struct) -> None:
        await self.kind.active.update(self.key, lambda found: found or document)
        await self.discard()

    async def discard(self) -> None:
        await self.kind.suspended.update(self.key, lambda _: None)


class Suspended:
    """The service behind `dwd suspended`. Coroutines raise Unreachable without a leader."""

    def __init__(self, locations: BrickLocations, metadata: Metadata, users: Users, trail: AuditTrail) -> None:
        def kind(name: str, schema: type[_T], limit: int, describe: Callable[[_T], str]) -> _Kind[msgspec.Struct]:
            active = Documents(metadata, name, schema, limit)
            suspended = Documents(metadata, suspended_kind(name), schema, limit)
            return cast("_Kind[msgspec.Struct]", _Kind(active, suspended, describe))  # it only gets its own documents

        self._locations = locations
        self._metadata = metadata
        self._users = users
        self._trail = trail
        self._kinds = {
            "user": kind(USERS, User, USERS_MAX, _describe_user),
            "schedule": kind(SCHEDULES, Job, JOBS_MAX, lambda job: shlex.join(without_secrets(job.command))),
            "receiver": kind(RECEIVERS, Receiver, RECEIVERS_MAX, lambda receiver: receiver.kind),
            "sink": kind(SINKS, Sink, SINKS_MAX, lambda sink: sink.url),
        }

    def _items(self) -> Iterator[_Item]:
        for label, kind in self._kinds.items():
            for key, document in kind.suspended.all().items():
                name = document.identity.name if isinstance(document, User) else key
                row = wire.SuspendedRow(kind=label, name=name, detail=kind.describe(document))
                yield _Item(kind, key, document, row)

    async def _select(self, request: wire.SuspendedRequest) -> list[_Item]:
        await self._metadata.refresh()
        items = [
            item
            for item in self._items()
            if request.kind in {"all", item.row.kind} and request.name in {None, item.row.name}
        ]
        if request.name is not None and not items:
            raise NotFound(f"nothing of that kind named {request.name[:64]!r} is suspended; see `dwd suspended ls`")
        return items

    async def show(self) -> wire.SuspendedReport:
        """List what is suspended."""
        await self._metadata.refresh()
        return wire.SuspendedReport(items=tuple(item.row for item in self._items()))

    async def resume(self, request: wire.SuspendedResumeRequest) -> wire.SuspendedReport:
        """Activate the selected items, after checking all of them. Raises NotFound, NameTaken, Refusal."""
        items = await self._select(request)
        users = (item.document for item in items if isinstance(item.document, User))
        if set(request.revoke) - {credential.access_key for user in users for credential in user.credentials}:
            raise Refusal("--revoke names an access key that none of the selected users has; see `dwd suspended ls`")
        resumed = [(item, self._prepared(item, request)) for item in items]
        for item, document in () if request.dry_run else resumed:
            await item.resume(document)
        rows = tuple(replace(item.row, detail=item.kind.describe(document)) for item, document in resumed)
        return wire.SuspendedReport(items=rows, dry_run=request.dry_run)

    def _prepared(self, item: _Item, request: wire.SuspendedResumeRequest) -> msgspec.Struct:
        document, users, row = item.document, self._users, item.row
        if item.kind.active.get(item.key) is not None:
            raise NameTaken(
                f"{row.kind} {row.name!r} already exists; remove it, or run `dwd suspended rm {row.kind} {row.name}`"
            )
        if isinstance(document, User):
            if request.revoke_all:
                return replace(document, credentials=(), grant=msgspec.UNSET)
            valid = (credential for credential in document.credentials if credential.is_valid(users.now()))
            kept = tuple(credential for credential in valid if credential.access_key not in request.revoke)
            for credential in kept:
                users.check_lifetime(credential.lifetime)
            return replace(document, credentials=kept)
        if isinstance(document, Job):
            node, due = (
                document.node and self._locations.identity.node,
                next_regular(document, int(users.now())),
            )
            return replace(document, node=node, due=due, started=0, runner=0, attempts=0, last_success=None, runs=())
        if isinstance(document, Sink):
            self._trail.check_change(document)
        return document

    async def remove(self, request: wire.SuspendedRequest) -> wire.SuspendedReport:
        """Delete the selected items. Raises NotFound."""
        items = await self._select(request)
        for item in () if request.dry_run else items:
            await item.discard()
        return wire.SuspendedReport(items=tuple(item.row for item in items), dry_run=request.dry_run)

    def _counts(self) -> dict[str, int]:
        return {label: len(kind.suspended.all()) for label, kind in self._kinds.items()}

    def _summary(self) -> str:
        return ", ".join(f"{count} {label}{'s' * (count > 1)}" for label, count in self._counts().items() if count)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding while anything is suspended."""
        if summary := self._summary():
            yield Symptom(health.SETTINGS_SUSPENDED, "volume", f"suspended since a restore or recovery: {summary}")

    def readings(self) -> Iterator[Reading]:
        """Yield the metric."""
        yield Reading(metrics_node.SUSPENDED, {(): sum(self._counts().values())})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row while anything is suspended."""
        if summary := self._summary():
            yield ProtectionRow(subject="suspended settings", ok=False, last_success=None, detail=summary)


def _describe_user(user: User) -> str:
    access_keys = " ".join(credential.access_key for credential in user.credentials) or "no credentials"
    return f"role {user.identity.role}, {'a grant, ' if user.grant else ''}{access_keys}"
