"""`python -m tests.cluster.own_clock FILE ...`: the command dwd with a time of day of its own, which may jump.

FILE holds by how many nanoseconds it differs from the machine's: 8 bytes, read at each look. Only the time of day is
another one (what the daemon takes from dwd.host.wall_clock); the clock that never jumps is the kernel's, which has
no other time of day to give either: its time namespaces move the steady clocks only. What OpenSSL itself asks for, to
see whether a certificate is of age, it takes from the kernel.
"""

import mmap
import struct
import sys
import time
from pathlib import Path
from typing import Final

from dwd.host.wall_clock import FileClock

_offset: Final = struct.Struct("<q")


def set_clock(path: Path, offset_ns: int) -> None:
    """Let the clock that looks at this file differ by so much, from now on."""
    if not path.exists():
        path.write_bytes(_offset.pack(offset_ns))
    with path.open("r+b") as file:
        file.write(_offset.pack(offset_ns))  # in place: who has mapped it sees it


def _have_own_clock(path: Path) -> None:
    with path.open("rb") as file:
        shown = mmap.mmap(file.fileno(), _offset.size, prot=mmap.PROT_READ)
    machine, of_files = time.time_ns, FileClock.now_ns
    time.time_ns = lambda: machine() + int(_offset.unpack_from(shown)[0])
    FileClock.now_ns = lambda self: of_files(self) + int(_offset.unpack_from(shown)[0])  # type: ignore[method-assign]


if __name__ == "__main__":
    _have_own_clock(Path(sys.argv.pop(1)))
    from dwd.cli.main import main

    sys.exit(main())
