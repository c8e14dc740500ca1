"""Users and their credentials. Each user is one replicated document, so every change is atomic."""

import hmac
import re
import secrets
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from dwd.cluster.user_store import UserStore
from dwd.codec import access_token
from dwd.model import cluster_version
from dwd.model.errors import BadRequest, NameTaken, NotFound, Refusal, Unauthenticated
from dwd.model.identity import Identity, Role
from dwd.model.quantities import parse_duration
from dwd.model.scope import Scope
from dwd.model.units import NS_PER_S
from dwd.model.user import CREDENTIALS_MAX, Credential, Grant, User, without_excess
from dwd.ports import WallClock
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.quotas import BoundaryReport
from dwd.wire.admin.users import (
    CREDENTIAL_CACHE_S,
    NEVER,
    USER_NAME,
    CredentialAddRequest,
    CredentialReport,
    CredentialRequest,
    CredentialRevokeRequest,
    CredentialRow,
    CredentialsReport,
    IssuedReport,
    UserAddRequest,
    UserRemoveRequest,
    UserRow,
    UsersReport,
)

GROUPS_MAX: Final = 128
_ID_MAX: Final = 2**32 - 2  # the next value means "unchanged" to chown
_SECRET_KEY_BYTES: Final = 20
_GROUPS: Final = re.compile(r"[0-9]{1,10}(?:\s*,\s*[0-9]{1,10})*")
_UNKNOWN: Final = "the credential is unknown or has been revoked"


class AccessRules(msgspec.Struct, frozen=True, kw_only=True):
    """What the enabled compliance profiles require of gateways."""

    requires_tls: bool = False
    is_protected: bool = False


class Users:
    """The users of this cluster. Coroutines read the current state, and raise Unreachable without a leader."""

    def __init__(
        self,
        metadata: Metadata,
        clock: WallClock,
        *,
        check_lifetime: Callable[[int | None], None],
        access_rules: Callable[[], AccessRules],
    ) -> None:
        self._metadata = metadata
        self._clock = clock
        self._documents = UserStore(metadata, clock)
        self.check_lifetime: Final = check_lifetime  # of a new credential; raises Refusal
        self.access_rules: Final = access_rules

    def now(self) -> float:
        """Return the time against which expiry is checked."""
        return self._clock.now_ns() / NS_PER_S

    def stored(self) -> list[User]:
        """Return the users in this node's state, ordered by name."""
        return sorted(self._documents.all().values(), key=lambda user: user.identity.name)

    async def add(
        self, request: UserAddRequest, bound: Callable[[str], Awaitable[BoundaryReport]] | None = None
    ) -> IssuedReport:
        """Create a user with a first credential. `bound` prepares a scope's directory. Raises NameTaken, Refusal."""
        identity = _identity(request)
        credential, token = self._issue(identity.name, request.expires)
        user = User(identity, credential.created, (credential,))

        def create(before: User | None) -> User:
            if before is not None:
                raise NameTaken(
                    f"user {before.identity.name!r} already exists; `dwd user credential add` issues a new credential"
                )
            self.check_lifetime(credential.lifetime)
            return user

        await self._metadata.refresh()
        if identity.role is Role.AUDITOR:  # an older node could not decode the user
            cluster_version.require(self._metadata.state.version, cluster_version.SECURITY, "auditors")
        key = access_token.user_key(identity.name)
        create(self._documents.get(key))  # refuses before a quota is created
        if request.is_scoped:
            cluster_version.require(self._metadata.state.version, cluster_version.SCOPED_TOKENS, "scoped tokens")
            scope = Scope(identity, read_only=request.read_only, squash=request.squash)
            if request.path is not None:
                if bound is None:
                    raise Refusal("this daemon cannot limit a token to a directory")
                boundary = await bound(request.path)
                scope = msgspec.structs.replace(scope, root=boundary.directory, project=boundary.project)
            user = msgspec.structs.replace(user, scope=scope, path=request.path or "/")
        await self._documents.update(key, create)
        return msgspec.structs.replace(_issued(identity, credential, token), scope=user.shown_scope)

    async def show(self) -> UsersReport:
        """List the users."""
        await self._metadata.refresh()
        return UsersReport(users=tuple(self._row(user) for user in self.stored()))

    async def remove(self, request: UserRemoveRequest) -> UsersReport:
        """Remove a user, and wait until no gateway accepts its credentials. Raises NotFound."""
        user = await self._named(request.name)
        if not request.dry_run:
            await self._documents.update(access_token.user_key(request.name), lambda _: None)
            await trio.sleep(CREDENTIAL_CACHE_S)
        return UsersReport(users=(self._row(user),), dry_run=request.dry_run)

    async def add_credential(self, request: CredentialAddRequest) -> IssuedReport:
        """Issue a further credential. Raises NotFound, Refusal."""
        identity = (await self._named(request.name)).identity
        credential, token = self._issue(identity.name, request.expires)

        def extend(user: User | None) -> User:
            if user is None or user.identity != identity:
                raise NotFound(f"user {identity.name!r} has been removed")
            self.check_lifetime(credential.lifetime)
            kept = without_excess((*user.credentials, credential), self.now())
            if len(kept) > CREDENTIALS_MAX:
                raise Refusal(f"a user can have {CREDENTIALS_MAX} credentials; revoke one of {identity.name!r} first")
            return msgspec.structs.replace(user, credentials=kept)

        await self._documents.update(access_token.user_key(identity.name), extend)
        return _issued(identity, credential, token)

    async def show_credentials(self, name: str) -> CredentialsReport:
        """List a user's credentials without their secrets. Raises NotFound."""
        user = await self._named(name)
        rows = tuple(map(self._credential_row, user.credentials))
        return CredentialsReport(name=name, credentials=rows, as_of=int(self.now()))

    async def revoke(self, request: CredentialRevokeRequest) -> CredentialsReport:
        """Remove one credential, and wait until no gateway accepts it. Raises NotFound."""
        await self._metadata.refresh()
        found = self.find(request.access_key)
        if found is None:  # the argument is not repeated, because it may be a token given by mistake
            raise NotFound("no credential has this access key; `dwd user credential ls NAME` lists them")
        identity, credential = found

        def without(user: User | None) -> User | None:
            if user is None:
                return None
            return msgspec.structs.replace(user, credentials=tuple(c for c in user.credentials if c != credential))

        if not request.dry_run:
            await self._documents.update(access_token.user_key(identity.name), without)
            await trio.sleep(CREDENTIAL_CACHE_S)
        rows = (self._credential_row(credential),)
        return CredentialsReport(name=identity.name, credentials=rows, as_of=int(self.now()), dry_run=request.dry_run)

    def grants(self) -> dict[str, Grant]:
        """Return the grants in this node's state by user name, including expired ones."""
        return {user.identity.name: user.grant for user in self.stored() if isinstance(user.grant, Grant)}

    async def set_grant(self, name: str, grant: Grant | None) -> Grant | None:
        """Replace a user's grant, and return the earlier one once no gateway relies on it. Raises NotFound."""
        before = await self._named(name)
        cluster_version.require(self._metadata.state.version, cluster_version.SECURITY, "grants")
        if grant is not None:
            self._documents.check_backlog()

        def change(user: User | None) -> User:
            if user is None or user.identity != before.identity:
                raise NotFound(f"user {name!r} has been removed")
            return msgspec.structs.replace(user, grant=grant or msgspec.UNSET)

        await self._documents.update(access_token.user_key(name), change)
        await trio.sleep(CREDENTIAL_CACHE_S)
        return before.grant if isinstance(before.grant, Grant) else None

    def _granted_s(self, name: str) -> float:
        user = self._documents.get(access_token.user_key(name))
        return user.grant.expires - self.now() if user and isinstance(user.grant, Grant) else 0

    async def role_of(self, name: str) -> Role | None:
        """Return a user's role, or None if there is no such user."""
        try:
            return (await self._named(name)).identity.role
        except NotFound:
            return None

    async def lookup(self, request: CredentialRequest) -> CredentialReport:
        """Return the owner of a token or an access key. Raises Unauthenticated."""
        if request.token and request.access_key:
            raise BadRequest("give either a token or an access key")
        access_key = access_token.access_key_of(request.token) if request.token else request.access_key
        await self._metadata.refresh()
        found = self.find(access_key)
        if found is None or (
            request.token and not hmac.compare_digest(found[1].token_hash, access_token.token_hash(request.token))
        ):
            raise Unauthenticated(_UNKNOWN)
        identity, credential = found
        left_s = CREDENTIAL_CACHE_S if credential.expires is None else credential.expires - self.now()
        if left_s <= 0:
            raise Unauthenticated("the credential has expired")
        secret_key = "" if request.token else credential.secret_key
        rules = self.access_rules()
        granted_s = self._granted_s(identity.name) if rules.is_protected else 0
        return CredentialReport(
            identity=identity,
            valid_s=min(left_s, CREDENTIAL_CACHE_S, granted_s if granted_s > 0 else left_s),
            secret_key=secret_key,
            requires_tls=rules.requires_tls,
            is_protected=rules.is_protected,
            is_granted=granted_s > 0,
        )

    async def lookup_for_gateway(self, request: CredentialRequest) -> CredentialReport:
        """Like lookup(), but refuse a scoped credential, because a gateway has one session for all users."""
        report = await self.lookup(request)
        user = self._documents.get(access_token.user_key(report.identity.name))
        if user is None or user.shown_scope:
            raise Unauthenticated("the credential has a scope, and can be used only to mount")
        return report

    def owner_of(self, access_key: str) -> User | None:
        """Return the user who has a credential in this node's state."""
        found = self.find(access_key)
        return None if found is None else self._documents.get(access_token.user_key(found[0].name))

    def name_of(self, access_key: str) -> str:
        """Return the name of the user who has a credential in this node's state, or an empty string."""
        return found[0].name if (found := self.find(access_key)) else ""

    def confined_to(self, directory: int) -> list[str]:
        """Return the names of the users whose scope the quota of a directory bounds."""
        scopes = (user.scope for user in self.stored() if isinstance(user.scope, Scope))
        return [scope.user.name for scope in scopes if scope.project and scope.root == directory]

    async def current(self, access_key: str) -> Credential:
        """Return a credential, which may have expired. Raises Unauthenticated."""
        await self._metadata.refresh()
        found = self.find(access_key)
        if found is None:
            raise Unauthenticated(_UNKNOWN)
        return found[1]

    def find(self, access_key: str) -> tuple[Identity, Credential] | None:
        """Return a credential in this node's state, which may have expired, and its owner."""
        key = access_token.user_key_of(access_key)
        user = None if key is None else self._documents.get(key)
        if user is None:
            return None
        return next(
            ((user.identity, credential) for credential in user.credentials if credential.access_key == access_key),
            None,
        )

    async def _named(self, name: str) -> User:
        await self._metadata.refresh()
        user = self._documents.get(access_token.user_key(name))
        if user is None or user.identity.name != name:
            raise NotFound(f"no user is named {name[:64]!r}")
        return user

    def _issue(self, name: str, expires: str) -> tuple[Credential, str]:
        self._documents.check_backlog()
        now = int(self.now())
        access_key = access_token.new_access_key(name, secrets.token_bytes(access_token.SERIAL_BYTES))
        token = access_token.new_token(access_key, secrets.token_bytes(access_token.SECRET_BYTES))
        credential = Credential(
            access_key=access_key,
            token_hash=access_token.token_hash(token),
            server_key=access_token.server_key(token),
            secret_key=secrets.token_hex(_SECRET_KEY_BYTES),
            created=now,
            expires=None if expires == NEVER else now + 1 + parse_duration(expires),  # rounded up
        )
        return credential, token

    def _row(self, user: User) -> UserRow:
        identity, valid = (
            user.identity,
            [credential for credential in user.credentials if credential.is_valid(self.now())],
        )
        expiries = [credential.expires for credential in valid if credential.expires is not None]
        return UserRow(
            name=identity.name,
            uid=identity.uid,
            gid=identity.gid,
            groups=identity.groups,
            role=identity.role,
            credentials=len(valid),
            scope=user.shown_scope,
            expires=max(expiries) if expiries and len(expiries) == len(valid) else None,
        )

    def _credential_row(self, credential: Credential) -> CredentialRow:
        state: Final = "valid" if credential.is_valid(self.now()) else "expired"
        return CredentialRow(
            access_key=credential.access_key, state=state, created=credential.created, expires=credential.expires
        )


def _identity(request: UserAddRequest) -> Identity:
    if not USER_NAME.fullmatch(request.name):
        raise Refusal(
            f"{request.name[:64]!r} is not a valid user name: use up to 64 ASCII letters, digits and _.@-, beginning "
            "with a letter, digit or underscore"
        )
    if request.is_scoped and Role(request.role) is not Role.MOUNT:
        raise Refusal("--path, --read-only and --squash limit a mount token; also give --role mount")
    if request.path is not None and not request.path.strip():
        raise Refusal("--path is empty; give a directory of the volume, such as /projects/web")
    listed = request.groups.strip()
    if listed and not _GROUPS.fullmatch(listed):
        raise Refusal(f"{listed[:40]!r} is not a list of numeric group ids; use a value such as 100,2000")
    groups = tuple(sorted({int(group) for group in listed.split(",")})) if listed else ()
    if len(groups) > GROUPS_MAX:
        raise Refusal(f"a user can have {GROUPS_MAX} supplementary groups, but {len(groups)} were given")
    gid = request.uid if request.gid is None else request.gid
    for kind, number in (("uid", request.uid), ("gid", gid), *(("group id", group) for group in groups)):
        if not 0 <= number <= _ID_MAX:
            raise Refusal(f"{kind} {number} is not between 0 and {_ID_MAX}")
    return Identity(request.name, request.uid, gid, groups, Role(request.role))


def _issued(identity: Identity, credential: Credential, token: str) -> IssuedReport:
    return IssuedReport(
        name=identity.name,
        uid=identity.uid,
        gid=identity.gid,
        groups=identity.groups,
        role=identity.role,
        token=token,
        access_key=credential.access_key,
        secret_key=credential.secret_key,
        expires=credential.expires,
    )
