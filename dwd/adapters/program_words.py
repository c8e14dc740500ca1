"""What this program itself may say: the words of its sources, and where programs lie on this machine."""

import builtins
import errno
import os
import sysconfig
from collections.abc import Iterator, Mapping
from pathlib import Path

from xxhash import xxh3_64_hexdigest

import dwd
from dwd.wire.redaction import words

_MOUNTS = "dwfs"  # the mounts' package beside this one: its logs are in the same folder
_WRITE_ROWS = ("model", "namespace")


def program_words() -> frozenset[str]:
    """Every word of the sources, of the kernel's errors and of the names of exceptions."""
    texts = [path.read_text(encoding="utf-8") for package in _packages() for path in package.rglob("*.py")]
    texts += [f"{name} {os.strerror(number)}" for number, name in errno.errorcode.items()]
    texts += [*dir(builtins), "Traceback (most recent call last): File line in During handling of the above exception"]
    return frozenset(word for text in texts for word in words(text))


def program_places() -> Mapping[str, str]:
    """Folders of programs, and what a report calls them."""
    paths = sysconfig.get_paths()
    places = {paths["stdlib"]: "<python>", paths["purelib"]: "<packages>", paths["platlib"]: "<packages>"}
    return places | {str(package): f"<{package.name}>" for package in _packages()}


def rows_fingerprint() -> str:
    """Of the sources that decide the bytes of rows: they change between two versions of the program, too."""
    ours = next(_packages())
    sources = sorted(path for package in _WRITE_ROWS for path in (ours / package).rglob("*.py"))
    return xxh3_64_hexdigest(b"\0".join(path.read_bytes() for path in sources))


def _packages() -> Iterator[Path]:
    ours = Path(dwd.__file__ or "").resolve().parent
    yield ours
    if (ours.parent / _MOUNTS).is_dir():
        yield ours.parent / _MOUNTS
