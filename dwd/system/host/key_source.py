"""The source of a root key: a file or a command. DATA/key-source remembers it, but never the key, for later starts."""

import argparse
import os
import secrets
import shlex
import signal
import stat
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import attrs
import msgspec

from dwd.codec.encryption import KEY_BYTES, SecretKey
from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.wrapped_key import WrappedKey, key_id, parse_root_key, resembles_passphrase, unwrap
from dwd.model.errors import BadConfig, CorruptIdentity, Refusal, StoreFailed, WrongKey
from dwd.model.escaping import read_name, shown_name, shown_text
from dwd.model.segment_settings import COMPRESSION_HELP, COMPRESSIONS, KEY_COMMAND_HELP, KEY_FILE_HELP
from dwd.system.host.durable_files import create_file, file_errors, make_directories, read_small, replace_file
from dwd.system.host.user_files import user_path

if TYPE_CHECKING:
    from dwd.wire.admin.keys import KeyOptions

KEY_SOURCE: Final = "key-source"
COMMAND_S_MAX: Final = 30.0
_BYTES_MAX: Final = 4096
_MAGIC: Final = b"dwfs-key"
_VERSION: Final = 1
_decoder = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])


@attrs.frozen
class KeySource:
    """An absolute path or a shell command."""

    file: str = ""
    command: str = attrs.field(default="", repr=False)  # may hold a secret

    @property
    def name(self) -> str:
        """The source as messages name it."""
        return f"the key file {shown_name(os.fsencode(self.file))}" if self.file else "the output of the key command"

    @property
    def argument(self) -> str:
        """The source as a command-line option."""
        return f"--key-file={self.file}" if self.file else f"--key-command={self.command}"

    def read(self) -> SecretKey:
        """Return the root key. Blocks. Raises WrongKey."""
        try:
            return parse_root_key(self._read_file() if self.file else _run(self.command), self.name)
        except OSError as error:
            raise WrongKey(f"cannot read {self.name}: {error.strerror}") from error

    def warnings(self, *, runs_command: bool = False) -> list[str]:
        """Return what makes the key easy to obtain or guess. A command is checked only with `runs_command`. Blocks."""
        found: list[str] = []
        if not (self.file or runs_command):
            return found
        with suppress(OSError, WrongKey):  # read() reports these wherever the key is needed
            raw = self._read_file() if self.file else _run(self.command)
            if self.file and os.stat(self.file).st_mode & (stat.S_IRGRP | stat.S_IROTH):
                path = shlex.quote(shown_name(os.fsencode(self.file)))
                found.append(f"{self.name} is readable by other users; run `chmod 600 {path}`")
            if resembles_passphrase(raw, parse_root_key(raw, self.name)):
                found.append(
                    f"{self.name} looks like a passphrase, which can be guessed; create a key with "
                    "`dwd key generate FILE`, and switch to it with `dwd key rotate --key-file FILE`"
                )
        return found

    def _read_file(self) -> bytes:
        if not stat.S_ISREG(os.stat(self.file).st_mode):
            raise WrongKey(f"{self.name} is not a regular file; to read the key from a program, use --key-command")
        with open(self.file, "rb") as file:
            return file.read(_BYTES_MAX)


def _run(command: str) -> bytes:
    with subprocess.Popen(  # noqa: S603 - the operator's own command
        ["/bin/sh", "-c", command],
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        timed_out = threading.Event()

        def kill() -> None:
            timed_out.set()
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        timer = threading.Timer(COMMAND_S_MAX, kill)
        timer.start()
        try:
            output = process.stdout.read(_BYTES_MAX)
            process.stdout.close()
            status = process.wait()
        finally:
            timer.cancel()
        if timed_out.is_set():
            raise WrongKey(f"the key command did not finish within {COMMAND_S_MAX:.0f} s")
        if status and len(output) < _BYTES_MAX:
            os.set_blocking(process.stderr.fileno(), False)  # a child of the command may keep it open
            errors = (process.stderr.read(_BYTES_MAX) or b"").decode(errors="replace").strip().splitlines()
            cause = f": {shown_text(errors[-1][:200])}" if errors else ""
            raise WrongKey(f"the key command, which runs in /, exited with status {status}{cause}")
    return output


def generate_key(path: Path) -> str:
    """Durably write a new root key that only its owner can read, and return its id. Raises Refusal, Fault."""
    if os.path.lexists(path):
        raise Refusal(f"{path} already exists, and a volume may depend on it; choose another name")
    key = SecretKey(secrets.token_bytes(KEY_BYTES))
    with file_errors(path):
        make_directories(path.parent)
        create_file(path, [f"{key.secret.hex()}\n".encode()])
    return key_id(key)


def key_warnings(data: Path, given: KeySource | None, *, is_new: bool = False) -> list[str]:
    """Return the warnings about a volume's key. A key command is run again only for a new volume."""
    try:
        sources = remembered(data) if given is None else [given]
    except WrongKey:  # only the daemon's user can read the record
        return []
    return [warning for source in sources for warning in source.warnings(runs_command=is_new)]


def key_source(file: str | None, command: str | None) -> KeySource | None:
    """Return the source that the options name, if any. Raises BadConfig."""
    if file is not None and command is not None:
        raise BadConfig("give either --key-file or --key-command")
    if file is None and command is None:
        return None
    if not (file or command or "").strip():  # an unset shell variable must not select an unencrypted volume
        raise BadConfig(f"{'--key-command' if file is None else '--key-file'} must not be empty")
    return KeySource(file=os.path.abspath(user_path(file))) if file else KeySource(command=command or "")


def source_of(request: "KeyOptions") -> KeySource | None:
    """Return the key source that an admin command names. Raises BadConfig."""
    return key_source(request.key_file and os.fsdecode(read_name(request.key_file)), request.key_command)


def encryption_arguments(key: KeySource | None, *, compresses: bool | None) -> list[str]:
    """Return the options that add_encryption_options() defines, for another process."""
    compression = [] if compresses is None else [f"--compression={COMPRESSIONS[compresses]}"]
    return compression if key is None else [key.argument, *compression]


def add_encryption_options(parser: argparse.ArgumentParser) -> None:
    """Add --key-file, --key-command and --compression."""
    parser.add_argument("--key-file", metavar="FILE", help=KEY_FILE_HELP)
    parser.add_argument("--key-command", metavar="COMMAND", help=KEY_COMMAND_HELP)
    parser.add_argument("--compression", type=str.lower, choices=COMPRESSIONS, help=COMPRESSION_HELP)


def remembered(data: Path) -> list[KeySource]:
    """Return a data directory's sources. It has two during a rotation, and none if the record is lost."""
    try:
        stored = unseal_value(read_small(data / KEY_SOURCE), _MAGIC, _VERSION, _decoder)
    except (FileNotFoundError, NotADirectoryError, CorruptIdentity):
        return []
    except OSError as error:
        raise WrongKey(f"cannot read {data / KEY_SOURCE}: {error.strerror}") from error
    return [KeySource(os.fsdecode(file), os.fsdecode(command)) for file, command in stored]


def remember(data: Path, *sources: KeySource | None) -> None:
    """Durably replace a data directory's sources. Raises StoreFailed."""
    path, wanted = data / KEY_SOURCE, list(dict.fromkeys(filter(None, sources)))
    try:
        if not wanted:
            path.unlink(missing_ok=True)
        elif wanted != remembered(data):
            stored = tuple((os.fsencode(source.file), os.fsencode(source.command)) for source in wanted)
            replace_file(path, seal_value(_MAGIC, _VERSION, stored))
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}") from error


def find_key(subject: str, sources: Sequence[KeySource], wrapped: Sequence[WrappedKey]) -> tuple[SecretKey, KeySource]:
    """Return the volume key from any of its stored forms, and the source that opened it. Blocks. Raises WrongKey."""
    problems = []
    for source in sources:
        try:
            root = source.read()
        except WrongKey as error:
            problems.append(str(error))
            continue
        for wrapped_key in wrapped:
            if (key := unwrap(wrapped_key, root)) is not None:
                return key, source
        problems.append(f"wrong key: {source.name} holds key {key_id(root)}")
    cause = "; ".join(problems) or "no key was given"
    raise WrongKey(f"{cause}; {subject} is encrypted with key {wrapped[0].key_id}")


def not_encrypted(data: Path) -> BadConfig:
    """Return the error for a key that was given for an unencrypted volume."""
    return BadConfig(
        f"the volume in {data} is not encrypted, and encryption is chosen at creation; omit the key, or convert the "
        "volume with `dwd backup create` and `dwd backup restore --key-file FILE`"
    )
