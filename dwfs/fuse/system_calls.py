"""The system call that caused a request, from /proc/TID/syscall.

Reading that file needs the right to trace the thread, which Yama can deny to a mount that does not run as root.
"""

import os
from pathlib import Path
from typing import Final

import attrs
import trio

from dwd.system.host.procfs import read_process_file
from dwfs.cache.kernel_entries import DELIVERY_S

# The numbers of rename and renameat, and those of renameat2. They include the numbers of 32-bit programs, which in the
# 64-bit table belong to calls that take no path.
_NUMBERS: Final[dict[str, tuple[tuple[int, ...], tuple[int, ...]]]] = {
    "x86_64": ((82, 264, 38, 302), (316, 353)),
    "aarch64": ((38, 329), (276, 382)),
    "riscv64": ((), (276,)),
    "ppc64le": ((38, 293), (357,)),
    "s390x": ((38, 295), (347,)),
}
_RENAME, _RENAMEAT2 = _NUMBERS.get(os.uname().machine, ((), ()))
# The numbers of open and openat, each with the position of its flags. In the 32-bit tables, none is a stat.
_OPEN_FLAGS: Final = {
    "x86_64": {2: 2, 257: 3},
    "aarch64": {56: 3},
    "riscv64": {56: 3},
    "ppc64le": {5: 2, 286: 3},
    "s390x": {5: 2, 288: 3},
}.get(os.uname().machine, {})
# The calls that create a name, each with the position of its new path: mkdir, mknod, symlink, link, rename and creat.
_GENERIC_CREATIONS: Final = {33: 2, 34: 2, 36: 3, 37: 4, 38: 4, 276: 4}
_OLDER_CREATIONS: Final = {8: 1, 9: 2, 14: 1, 38: 2, 39: 1, 83: 2}
_CREATIONS: Final = {
    "x86_64": {82: 2, 83: 1, 85: 1, 86: 2, 88: 2, 133: 1, 258: 2, 259: 2, 264: 4, 265: 4, 266: 3, 316: 4},
    "aarch64": _GENERIC_CREATIONS,
    "riscv64": _GENERIC_CREATIONS,
    "ppc64le": _OLDER_CREATIONS | {287: 2, 288: 2, 293: 4, 294: 4, 295: 3, 357: 4},
    "s390x": _OLDER_CREATIONS | {289: 2, 290: 2, 295: 4, 296: 4, 297: 3, 347: 4},
}.get(os.uname().machine, {})
_PATH_BYTES_MAX: Final = 4096
_PIECE_BYTES: Final = 256  # aligned, so that no page after the string is touched
_SYSCALL_FIELDS: Final = 9  # the number, six arguments, the stack pointer and the program counter
_FLAGS_FIELD: Final = 5
_RENAME_NOREPLACE: Final = 1
_POLL_S: Final = 0.0002


@attrs.frozen
class SystemCall:
    """A system call with its arguments and its call site."""

    words: tuple[int, ...]

    @property
    def is_rename(self) -> bool:
        """Whether this is rename, renameat or renameat2."""
        return self.words[0] in _RENAME or self.words[0] in _RENAMEAT2

    @property
    def is_noreplace(self) -> bool:
        """Whether this is renameat2 with RENAME_NOREPLACE."""
        return self.words[0] in _RENAMEAT2 and bool(self.words[_FLAGS_FIELD] & _RENAME_NOREPLACE)


async def is_creating(thread: int) -> bool:
    """Return whether a thread is known to be in an open(2) with O_CREAT, which shows it no attributes."""
    call = await system_call_of(thread)
    return (
        call is not None and call.words[0] in _OPEN_FLAGS and bool(call.words[_OPEN_FLAGS[call.words[0]]] & os.O_CREAT)
    )


async def created_name(thread: int) -> bytes:
    """Return the last component of the path that a thread is known to be creating, or b""."""
    if (call := await system_call_of(thread)) is None:
        return b""
    flags = _OPEN_FLAGS.get(call.words[0])
    position = flags - 1 if flags and call.words[flags] & os.O_CREAT else _CREATIONS.get(call.words[0])
    if position is None:
        return b""
    path = await trio.to_thread.run_sync(_read_string, thread, call.words[position])  # it may be mapped from this mount
    return path.rstrip(b"/").rpartition(b"/")[2]


def _read_string(thread: int, address: int) -> bytes:
    text = b""
    try:
        with Path(f"/proc/{thread}/mem").open("rb", buffering=0) as memory:
            memory.seek(address)
            while 0 not in text and len(text) < _PATH_BYTES_MAX:
                text += memory.read(_PIECE_BYTES - memory.tell() % _PIECE_BYTES) or b"\0"
    except (OSError, OverflowError):
        return b""
    return text.partition(b"\0")[0]


async def system_call_of(thread: int) -> SystemCall | None:
    """Return the call in which a thread waits for the reply to a lookup, or None if that cannot be determined."""
    deadline = trio.current_time() + DELIVERY_S
    while _RENAMEAT2 and thread and trio.current_time() < deadline:
        try:
            fields = read_process_file(thread, "syscall").split()
        except OSError:
            return None
        if fields != ["running"]:
            # kernel and io_uring threads have no call site
            is_known = len(fields) == _SYSCALL_FIELDS and int(fields[-1], 0)
            return SystemCall(tuple(int(field, 0) for field in fields)) if is_known else None
        await trio.sleep(_POLL_S)  # the thread has sent its request, but has not gone to sleep yet
    return None
