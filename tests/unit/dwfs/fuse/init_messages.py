"""The messages of the FUSE handshake."""

import struct

OFFERED = 0xF3FF_FFFB  # the low 32 flags that Linux 6.18 offers


def request(*, opcode: int = 26, unique: int = 2, major: int = 7, flags: int = OFFERED) -> bytes:
    """Return the kernel's INIT request: a 40-byte header and a 64-byte body."""
    return struct.pack("=IIQQIIIHH", 104, opcode, unique, 0, 0, 0, 0, 0, 0) + struct.pack(
        "=IIII48x", major, 45, 131_072, flags
    )


def reply(*, length: int = 80, error: int = 0, unique: int = 2, major: int = 7, flags: int = 0x20_1039) -> bytes:
    """Return libfuse's INIT reply: a 16-byte header and a 64-byte body."""
    rest = struct.pack("=HHIIHH32x", 12, 9, 1 << 20, 1, 256, 0)
    return struct.pack("=IiQIIII", length, error, unique, major, 38, 131_072, flags) + rest
