"""What each path may contain, from the calls that programs have made and their results.

A change that has failed, or that nothing has synced, may take effect at any later time. Programs therefore leave such a
file alone, and the model keeps all of its possible contents.
"""

import random
from dataclasses import dataclass, field

_BLOCK_BYTES = 4096


@dataclass
class Version:
    data: bytes | None  # None if the file is absent
    is_in_progress: bool = False  # a reader may see any mixture of this and the earlier versions
    has_failed: bool = False  # a call that wrote it has returned an error


@dataclass
class FileModel:
    path: str
    uid: int
    versions: list[Version] = field(default_factory=lambda: [Version(None)])
    durable: int = 0  # no reader may see an earlier version
    eventual: int = 0  # nor once all mounts have returned

    @property
    def is_settled(self) -> bool:
        return self.durable == len(self.versions) - 1

    @property
    def data(self) -> bytes | None:
        return self.versions[-1].data

    @property
    def has_failed_to_add_data(self) -> bool:
        """Whether the last write has failed, and may have been to a range that had no data."""
        old = self.versions[self.durable].data or b""
        return self.versions[-1].has_failed and (len(self.data) > len(old) or bytes(_BLOCK_BYTES) in old)

    def begin(self, data: bytes | None, *, is_atomic: bool = False) -> Version:
        self.versions.append(Version(data, not is_atomic))
        return self.versions[-1]

    def settle(self) -> None:
        self.versions[-1].is_in_progress = False
        self.durable = self.eventual = len(self.versions) - 1

    def watch(self) -> "Observation":
        """Begin a read."""
        is_changing = any(version.is_in_progress for version in self.versions[self.durable :])
        return Observation(self, self.durable, len(self.versions), is_changing)


@dataclass
class Observation:
    file: FileModel
    first: int
    known: int  # the number of versions when it began
    is_changing: bool
    last: int | None = None  # the number of versions when it ended

    def objection(self, data: bytes | None, *, may_be_stale: bool = False) -> str:
        versions = self.file.versions[: self.last]
        possible = [version.data for version in versions[0 if may_be_stale else self.first :]]
        if data in possible:
            return ""
        may_be_mixed = may_be_stale or self.is_changing or len(versions) > self.known
        if data is not None and may_be_mixed and _has_blocks_of(data, [content or b"" for content in possible]):
            return ""
        return f"{self.file.path} is {describe(data)}, but should be {' or '.join(map(describe, possible))}"


def _has_blocks_of(data: bytes, contents: list[bytes]) -> bool:
    """Return whether each block comes from one of the contents, and none is missing that all of them have."""
    blocks = ((start, data[start : start + _BLOCK_BYTES]) for start in range(0, len(data), _BLOCK_BYTES))
    return len(data) >= min(map(len, contents)) and all(
        any(block == content[start : start + len(block)] for content in contents) for start, block in blocks
    )


def describe(data: bytes | None) -> str:
    return "absent" if data is None else f"{len(data)} bytes ({data[:4].hex()}..{data[-4:].hex()})"


def new_content(draw: random.Random) -> bytes:
    """Return whole blocks, as many as fit into the log, a shared segment, or several of their own."""
    blocks = draw.choices((1, draw.randint(2, 15), draw.randint(17, 100), draw.randint(260, 1300)), (6, 4, 6, 1))[0]
    if draw.random() < 0.3:  # compressible
        return b"".join(draw.randbytes(64) * (_BLOCK_BYTES // 64) for _ in range(blocks))
    return draw.randbytes(blocks * _BLOCK_BYTES)


def overwritten(old: bytes, draw: random.Random) -> tuple[int, bytes, bytes]:
    """Return the offset and data of a write, and the file after it."""
    offset, data = draw.randint(0, len(old) // _BLOCK_BYTES) * _BLOCK_BYTES, new_content(draw)
    return offset, data, old[:offset] + data + old[offset + len(data) :]
