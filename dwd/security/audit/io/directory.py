"""A node's audit directory. On an encrypted volume, the content of every file but `current` is sealed.

current       the id of the log in use
ID/key        the origin and the signing key of a log
ID/public     the public key of a log that was restored from a backup, whose signing key is then unrelated
ID/N.log      its records (dwd.security.audit.io.log_files)
ID/torn       the bytes most recently removed from its end after a crash
failures      counts of failed authentication
sink-ID       the position up to which a sink has the current log
"""

import re
import secrets
from pathlib import Path
from typing import Final

from dwd.codec.encryption import SALT_BYTES, Sealer, SecretKey
from dwd.model.errors import AuditDamaged, DecryptionFailed, NotFound
from dwd.model.units import MIB
from dwd.security.audit.core.checkpoints import log_of
from dwd.security.audit.io.log_files import LogFiles, store_errors
from dwd.system.host.durable_files import make_directories, read_beginning, replace_file

_ID: Final = re.compile(r"[0-9a-f]{16}")
_KEY: Final = re.compile(rb"([!-~]+)\n([0-9a-f]{64})\n")
_CURRENT: Final = "current"


class AuditDirectory:
    """The logs and state files of one node (`AuditStore`). It is created when something is first written."""

    def __init__(self, path: Path, origin_prefix: str, key: SecretKey | None) -> None:
        self._path = path
        self._origin_prefix = origin_prefix
        self._sealer = None if key is None else Sealer(key, "audit log", secrets.token_bytes(SALT_BYTES))

    def current(self) -> str:
        """Return the id of the log in use, or an empty string."""
        log = (self._read(_CURRENT) or b"").decode("ascii", "replace").strip()
        return log if _ID.fullmatch(log) else ""

    def open(self, log: str) -> LogFiles:
        """Open a log. Raises NotFound, AuditDamaged."""
        if not _ID.fullmatch(log) or (content := self.load(f"{log}/key")) is None:
            raise NotFound(f"this node has no audit log {log[:32]!r}")
        found = _KEY.fullmatch(content)
        if found is None or not found[1].endswith(f"/{log}".encode()):
            raise AuditDamaged("the file with the signing key is damaged")
        files = LogFiles(self._path / log, found[1].decode(), bytes.fromhex(found[2].decode()), self._sealer)
        files.public_key = self.load(f"{log}/public") or files.public_key
        return files

    def create_copy(self, origin: str, public_key: bytes) -> LogFiles:
        """Create a log for the blocks of one that another volume signed. Raises AuditDamaged."""
        if not _ID.fullmatch(log := log_of(origin)):
            raise AuditDamaged("the origin of a copied audit log is malformed")
        self.save(f"{log}/public", public_key)
        self.save(f"{log}/key", f"{origin}\n{secrets.token_hex(32)}\n".encode())
        return self.open(log)

    def create(self) -> LogFiles:
        """Create a log and make it the current one."""
        log = secrets.token_hex(8)
        self.save(f"{log}/key", f"{self._origin_prefix}/{log}\n{secrets.token_hex(32)}\n".encode())
        with store_errors(self._path):
            replace_file(self._path / _CURRENT, f"{log}\n".encode())
        return self.open(log)

    def load(self, name: str) -> bytes | None:
        """Return the content of a state file, or None. Raises AuditDamaged."""
        content = self._read(name)
        try:
            return content if content is None or self._sealer is None else self._sealer.open(content, name.encode())
        except DecryptionFailed as error:
            raise AuditDamaged(f"{self._path / name} cannot be decrypted") from error

    def save(self, name: str, content: bytes | None) -> None:
        """Replace or remove a state file."""
        path = self._path / name
        with store_errors(path):
            if content is None:
                path.unlink(missing_ok=True)
                return
            make_directories(path.parent)
            replace_file(path, content if self._sealer is None else self._sealer.seal(content, name.encode()))

    def _read(self, name: str) -> bytes | None:
        with store_errors(self._path / name):
            try:
                return read_beginning(self._path / name, MIB)
            except FileNotFoundError:
                return None
