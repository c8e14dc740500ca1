from collections.abc import Callable
from mmap import mmap

from dwd.model.ids import InodeNumber

# A request is identified by its address. It must receive exactly one reply, after which the address is invalid. The
# reply functions return 0 or a negative errno.

def configure(forwards_locks: bool, on_interrupt: Callable[[int], None], /) -> None: ...  # before pyfuse3.init
def answer_from(
    lookup: Callable[[InodeNumber, bytes, int], object], attributes: Callable[[InodeNumber, int], object], /
) -> None: ...
def is_active() -> bool: ...  # whether pyfuse3 created its session through the shim
def record_requests(table: mmap, /) -> None: ...  # from now on, read the start of each request into this memory
def read_request(device: int, /) -> bytes: ...  # without libfuse; it needs record_requests
def repeat(message: bytes, /) -> None: ...  # pyfuse3's next read gets this instead; it needs record_requests

# Offers each new request to KernelReads.capsule(), or stops if there are no arguments; it needs record_requests. After
# one is taken, the shim waits briefly for more, until one of the rule's descriptors is readable; None forbids that.
def divert_reads(capsule: object = ..., wait_rule: Callable[[], tuple[int, ...] | None] = ..., /) -> None: ...

# Writes concatenated notifications to the FUSE descriptor, without the GIL. Returns 0 or the errno that stopped it.
def notify(descriptor: int, messages: bytes, /) -> int: ...

# Fields of the request that a pyfuse3 handler has just received. They are valid until its first await.
def write_flags() -> int: ...  # the descriptor's current flags, or -1 for the write-back of a mapped page
def xattr_flags() -> int: ...
def lock_owner() -> int: ...  # of a flush
def closer() -> int: ...  # the thread that caused a flush
def statfs_inode() -> int: ...
def thread() -> int: ...
def take() -> tuple[str, int, tuple[int, ...]] | None: ...  # operation, request and arguments
def caller(request: int, /) -> tuple[int, int, int]: ...  # thread id, uid and gid
def watch(request: int, /) -> None: ...  # calls on_interrupt if the kernel interrupts, or has interrupted, the request
def reply_status(request: int, errno: int, /) -> int: ...
def reply_offset(request: int, offset: int, /) -> int: ...
def reply_length(request: int, length: int, /) -> int: ...
def reply_lock(request: int, lock: tuple[int, int, int, int], /) -> int: ...  # type, start, length and pid
