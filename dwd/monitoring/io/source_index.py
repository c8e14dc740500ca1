"""Index of the program's own source: its vocabulary, installation paths and fingerprint."""

import builtins
import errno
import os
import sysconfig
from collections.abc import Iterator, Mapping
from pathlib import Path

from xxhash import xxh3_64_hexdigest

import dwd
from dwd.monitoring.core.redaction import words

_MOUNTS = "dwfs"  # the sibling mount package, which logs to the same directory
_WRITE_ROWS = ("model", "statemachine")


def program_words() -> frozenset[str]:
    """Return every word in the source files, the errno messages and the built-in exception names."""
    texts = [path.read_text(encoding="utf-8") for package in _packages() for path in package.rglob("*.py")]
    texts += [f"{name} {os.strerror(number)}" for number, name in errno.errorcode.items()]
    texts += [*dir(builtins), "Traceback (most recent call last): File line in During handling of the above exception"]
    return frozenset(word for text in texts for word in words(text))


def program_places() -> Mapping[str, str]:
    """Return the installation directories, each mapped to its placeholder in reports."""
    paths = sysconfig.get_paths()
    places = {paths["stdlib"]: "<python>", paths["purelib"]: "<packages>", paths["platlib"]: "<packages>"}
    return places | {str(package): f"<{package.name}>" for package in _packages()}


def rows_fingerprint() -> str:
    """Return a hash of the sources that determine row encoding, which can differ within one version.

    Raises:
        FileNotFoundError: a listed package has no sources. Different builds would otherwise compare their rows, and a
            healthy replica could stop as diverged.
    """
    ours = next(_packages())
    sources: list[Path] = []
    for package in _WRITE_ROWS:
        found = sorted((ours / package).rglob("*.py"))
        if not found:
            raise FileNotFoundError(f"{ours / package} contains no Python sources; reinstall the package")
        sources += found
    return xxh3_64_hexdigest(b"\0".join(path.read_bytes() for path in sources))


def _packages() -> Iterator[Path]:
    ours = Path(dwd.__file__ or "").resolve().parent
    yield ours
    if (ours.parent / _MOUNTS).is_dir():
        yield ours.parent / _MOUNTS
