"""The stored form of persistent volumes, reached through a gateway.

A volume is the directory ROOT/volumes/ID with its quota, a user that is scoped to it, and that user's token in
ROOT/tokens/ID. The token is written last and removed first, and each step can be repeated.
"""

import hashlib
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath
from typing import Final

import attrs
import msgspec

from dwd.model.errors import BadConfig, NotFound
from dwd.model.units import KIB
from dwd.wire.admin.quotas import QuotaRow, QuotasReport
from dwd.wire.admin.users import CredentialsReport
from dwfs.config import TOKEN_VARIABLE, checked_token, read_token
from dwfs.csi.errors import CallError, Status
from dwfs.csi.options import CsiOptions
from dwfs.csi.rules import Parameters, is_volume_id
from dwfs.sdk.client import Client
from dwfs.sdk.errors import GatewayError

_ACCESS_BITS: Final = stat.S_ISGID | stat.S_IRWXG | stat.S_IRWXO  # setgid would give the tokens to another group


@attrs.frozen
class Volumes:
    """The volumes below one root. Callers check the ids, and methods raise OSError."""

    _client: Client
    _root: str

    def quotas(self) -> dict[str, QuotaRow]:
        """Return the quota of each volume."""
        rows: list[QuotaRow] = []
        while True:
            page = msgspec.convert(self._client.admin("quota ls", offset=len(rows)), QuotasReport)
            rows += page.quotas
            if not page.quotas or len(rows) >= page.quotas_total:
                break
        return {name: row for row in rows if is_volume_id(name := row.path.removeprefix(self._directory("")))}

    def create(self, volume_id: str, size: int, parameters: Parameters) -> None:
        """Create a volume's directory and quota."""
        root = PurePosixPath(self._root)
        for directory in (*reversed(root.parents[:-1]), root):  # hosts must reach the tokens despite --private-buckets
            self._ensure_directory(str(directory), 0o755)
        self._ensure_directory(self._directory(""), 0o700)
        self._ensure_directory(self._token_path(""), 0o750)
        self._client.mkdir(self._directory(volume_id), mode=parameters.mode, parents=True)
        self._client.admin("quota set", path=self._directory(volume_id), bytes=str(size), inodes=parameters.inodes)

    def resize(self, volume_id: str, size: int) -> None:
        """Change a volume's size."""
        self._client.admin("quota set", path=self._directory(volume_id), bytes=str(size))

    def delete(self, volume_id: str) -> None:
        """Remove whatever exists of a volume."""
        with suppress(FileNotFoundError):
            self._client.delete(self._token_path(volume_id))
        with _unless_missing():
            self._client.admin("user rm", name=self._user(volume_id), yes=True)
        try:
            self._client.delete(self._directory(volume_id), recursive=True)
        except FileNotFoundError:
            if self._client.exists(self._directory(volume_id)):  # an earlier request is still removing its files
                raise

    def token(self, volume_id: str) -> str | None:
        """Return a volume's current token, if it has one."""
        try:
            return self._client.read(self._token_path(volume_id), 0, KIB).decode(errors="replace")
        except FileNotFoundError:
            return None

    def ensure_token(self, volume_id: str, lifetime_s: int) -> None:
        """Issue a token, unless the stored one has half its lifetime left. That one stays valid until it expires."""
        token, user = self.token(volume_id) or "", self._user(volume_id)
        report = self._credentials(user)
        if report is None:
            issued = self._client.admin(
                "user add", name=user, uid=0, role="mount", path=self._directory(volume_id), expires=f"{lifetime_s}s"
            )
        else:
            credentials, now = report.credentials, report.as_of or time.time()  # this host's clock may be wrong
            current = next((row for row in credentials if row.access_key in token), None)
            if current and (current.expires is None or now < (current.created + current.expires) / 2):
                return
            for row in credentials:  # those that were issued but never stored would use up the user's limit
                if not token or (current and row.created > current.created):
                    self._client.admin("user credential revoke", access_key=row.access_key, yes=True)
            issued = self._client.admin("user credential add", name=user, expires=f"{lifetime_s}s")
        self._client.write(self._token_path(volume_id), issued["token"].encode(), mode=0o640)

    def _ensure_directory(self, path: str, mode: int) -> None:
        """Create a directory. Raises CallError if an existing one would let other users reach volumes or tokens."""
        self._client.mkdir(path, mode=mode, parents=True)
        found = self._client.stat(path.rstrip("/"), follow=False)
        if found.uid or found.mode & _ACCESS_BITS & ~mode:
            raise CallError(
                Status.FAILED_PRECONDITION,
                f"{path} has owner {found.uid} and mode {stat.S_IMODE(found.mode):04o}, so other users could reach the "
                f"volumes; give it owner 0 and mode {mode:04o}, or use another --root",
            )

    def _credentials(self, user: str) -> CredentialsReport | None:
        with _unless_missing():
            return msgspec.convert(self._client.admin("user credential ls", name=user), CredentialsReport)
        return None

    def _directory(self, volume_id: str) -> str:
        return f"{self._root}/volumes/{volume_id}"

    def _token_path(self, volume_id: str) -> str:
        return f"{self._root}/tokens/{volume_id}"

    def _user(self, volume_id: str) -> str:
        return f"csi-{hashlib.sha256(self._root.encode()).hexdigest()[:8]}-{volume_id}"


@contextmanager
def connected(options: CsiOptions) -> Iterator[Volumes]:
    """Provide the volumes. The driver's own token is read each time, so it can be rotated. Raises BadConfig."""
    if options.token_file is None:
        token = checked_token(os.environ.get(TOKEN_VARIABLE, ""), TOKEN_VARIABLE)
    else:
        token = read_token(options.token_file)
    try:
        client = Client(options.gateway, token, ca_file=str(options.ca_file) if options.ca_file else None)
    except ValueError as error:
        raise BadConfig(f"--gateway: {error}") from error
    with client:
        yield Volumes(client, options.root)


@contextmanager
def _unless_missing() -> Iterator[None]:
    try:
        yield
    except GatewayError as error:
        if error.code != NotFound.code:
            raise
