"""Admin commands for the keys of an encrypted volume, and the key options of other commands."""

from typing import Annotated, Final, Protocol, TypeAlias, runtime_checkable

import msgspec

from dwd.model.segment_settings import COMPRESSION_HELP, KEY_COMMAND_HELP, KEY_FILE_HELP
from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    argument,
    option,
)
from dwd.wire.admin.reports import Report, UnixTime

NewKeyFile: TypeAlias = Annotated[str | None, option(KEY_FILE_HELP, PathKind.FOLDER)]
KeyFile: TypeAlias = Annotated[str | None, option("file with the root key of an encrypted volume", PathKind.FOLDER)]
KeyCommand: TypeAlias = Annotated[str | None, option(KEY_COMMAND_HELP)]
Compression: TypeAlias = Annotated[str | None, option(COMPRESSION_HELP)]


@runtime_checkable
class KeyOptions(Protocol):
    """A request that may name a root key."""

    @property
    def key_file(self) -> str | None:
        """The path, escaped by dwd.model.escaping."""

    @property
    def key_command(self) -> str | None:
        """The shell command."""


class KeyGenerateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd key generate`."""

    file: Annotated[str, argument("the file to create; an existing one is never replaced", PathKind.FOLDER)]


class KeyGenerateReport(Report, frozen=True, kw_only=True):
    """A new root key."""

    file: str
    key_id: str
    note: str = "keep a copy away from this machine: without it, the volume and its backups cannot be read"


class KeyStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd key status`."""


class NodeKeyRow(msgspec.Struct, frozen=True, kw_only=True):
    """The root key that a node last reported."""

    node: int
    name: str
    key_id: str
    since: UnixTime


class KeyStatusReport(Report, frozen=True, kw_only=True):
    """How the volume is stored, and the root key of this node."""

    encrypted: bool
    compression: str
    key_id: str | None = None
    since: UnixTime | None = None
    source: str = ""
    nodes: tuple[NodeKeyRow, ...] = ()


class KeyRotateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd key rotate`."""

    key_file: Annotated[
        str | None, option("file with the new root key (default: read the current source again)", PathKind.FOLDER)
    ] = None
    key_command: Annotated[str | None, option("shell command that prints the new root key")] = None


class KeyRotateReport(Report, frozen=True, kw_only=True):
    """A rotation on one node."""

    key_id: str
    previous_key_id: str
    changed: bool
    other_nodes: tuple[str, ...]  # that still have another key
    problems: tuple[str, ...]
    warnings: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether the new key also opens the checkpoints."""
        return not self.problems


class ConflictExtractRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd conflict extract`."""

    id: Annotated[str, argument("a branch on this node, as `dwd conflict ls` shows it")]
    directory: Annotated[str, argument("where to put the decrypted files", PathKind.FOLDER)]
    key_file: KeyFile = None
    key_command: KeyCommand = None


class ConflictExtractReport(Report, frozen=True, kw_only=True):
    """A decrypted branch."""

    path: str


KEY_GENERATE: Final = AdminCommand(
    "key generate", "write a random root key to a file that only its owner can read; needs no daemon",
    KeyGenerateRequest, KeyGenerateReport, Permission.OWN, AuditClass.CHANGE, delegation=Delegation.NEVER,
)  # fmt: skip
KEY_STATUS: Final = AdminCommand(
    "key status", "show whether the volume is encrypted and compressed, and each node's root key",
    KeyStatusRequest, KeyStatusReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
KEY_ROTATE: Final = AdminCommand(
    "key rotate", "replace this node's root key while the volume is in use",
    KeyRotateRequest, KeyRotateReport, Permission.OWN, AuditClass.CHANGE, streams=True, delegation=Delegation.NEVER,
)  # fmt: skip
CONFLICT_EXTRACT: Final = AdminCommand(
    "conflict extract", "decrypt the files of a branch on an encrypted volume",
    ConflictExtractRequest, ConflictExtractReport, Permission.OWN, AuditClass.READ, delegation=Delegation.NEVER,
)  # fmt: skip
COMMANDS: Final = (KEY_GENERATE, KEY_STATUS, KEY_ROTATE, CONFLICT_EXTRACT)
