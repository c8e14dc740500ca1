"""`dwfs warmup`: fill a mount's disk cache with the files below some paths, as the calling user."""

import argparse
import errno
import os
import stat
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from dwd.model.errors import BadConfig, NotFound, NotPermitted, ProtocolMismatch
from dwd.model.escaping import shown_name
from dwd.model.limits import CHUNK_BYTES
from dwd.model.units import GIB, KIB, MIB
from dwd.system.host.user_files import user_path
from dwfs.cache.disk_index import occupied_bytes
from dwfs.cache.warmup import ATTRIBUTE, WarmupReply
from dwfs.cli.diagnostics_client import MountQueryFailed, located

_JOBS_MAX: Final = 32
_FAILURES_MAX: Final = 100  # listed; all are counted
_TERMINAL_S: Final = 0.2  # between progress lines
_LOG_S: Final = 5.0
_STAT_BLOCK_BYTES: Final = 512


class Failure(msgspec.Struct, frozen=True):
    """A file or directory that was not cached completely."""

    path: str
    cause: str


class Report(msgspec.Struct, frozen=True):
    """The result of a warm-up."""

    files: int
    bytes: int  # that the files need
    cached_bytes: int  # of those, in the cache at the end
    fetched_bytes: int
    seconds: float
    persistent: bool  # the cache survives a remount
    failed: int
    failures: tuple[Failure, ...]


class _Chunk(NamedTuple):
    path: str
    number: int


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.epilog = "exit code: 1 if some files could not be cached"
    parser.add_argument("paths", nargs="+", type=user_path, metavar="PATH", help="files or directories of one mount")
    parser.add_argument("--jobs", type=int, default=8, metavar="N", help="number of parallel reads (default 8)")
    parser.add_argument("--quiet", action="store_true", help="do not show progress on stderr")
    parser.add_argument("--json", action="store_true", help="print one JSON object on stdout")


def run(parsed: argparse.Namespace) -> Report:
    """Run the command. Raises DwError if a path is unusable, or the cache is absent or too small."""
    if not 1 <= parsed.jobs <= _JOBS_MAX:
        raise BadConfig(f"--jobs {parsed.jobs}: must be between 1 and {_JOBS_MAX}")
    paths, devices, caches = zip(*map(_examine, parsed.paths), strict=True)
    if len(set(devices)) > 1:
        raise BadConfig("the paths are on different mounts; run the command once for each mount")
    progress = _Progress(is_quiet=parsed.quiet)
    warmup = _Warmup(caches[0], progress)
    try:
        warmup.fill(warmup.scan(paths, devices[0]), parsed.jobs)
    finally:
        progress.clear()
    return warmup.report()


def lines_of(report: Report) -> Iterator[str]:
    """Yield the report as text."""
    yield (
        f"cached {_size(report.cached_bytes)} of {_size(report.bytes)} in {report.files} "
        f"file{'' if report.files == 1 else 's'}; fetched {_size(report.fetched_bytes)} in {report.seconds:.1f} s"
    )
    yield from (f"not cached: {failure.path}: {failure.cause}" for failure in report.failures)
    if report.failed > len(report.failures):
        yield f"not cached: {report.failed - len(report.failures)} more"
    if not report.persistent:
        yield "the cache will not survive a remount until `dwd upgrade finalize` has been run"


def _size(count: int) -> str:
    units = (("GiB", GIB), ("MiB", MIB), ("KiB", KIB))
    return next((f"{count / unit:.1f} {name}" for name, unit in units if count >= unit), f"{count} B")


def _shown(path: str | Path) -> str:
    return shown_name(os.fsencode(path))


def _request(path: str, argument: bytes = b"") -> WarmupReply:
    """Send a request to the mount. Raises OSError."""
    try:
        return msgspec.msgpack.decode(os.getxattr(path, ATTRIBUTE + argument, follow_symlinks=False), type=WarmupReply)
    except msgspec.DecodeError as error:
        raise MountQueryFailed(f"{_shown(path)}: cannot decode the mount's reply: {error}") from error


def _examine(given: Path) -> tuple[str, int, WarmupReply]:
    """Return the real path and the device of an argument, and the state of its mount's cache."""
    try:
        path = os.path.realpath(given, strict=True)
        located(path)
        status, cache = os.stat(path), _request(path)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise NotFound(f"{_shown(given)}: {error.strerror}") from error
    except PermissionError as error:
        raise NotPermitted(f"{_shown(given)}: {error.strerror}") from error
    except OSError as error:
        if error.errno in {errno.EOPNOTSUPP, errno.ENODATA}:
            raise ProtocolMismatch(f"{_shown(given)}: an earlier release serves this mount; mount it again") from error
        kind = BadConfig if error.errno in {errno.ELOOP, errno.ENAMETOOLONG} else MountQueryFailed
        raise kind(f"{_shown(given)}: {error.strerror}") from error
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
        raise BadConfig(f"{_shown(given)}: not a regular file or directory")
    if cache.problem:
        raise BadConfig(f"{_shown(given)}: {cache.problem}")
    return path, status.st_dev, cache


def _chunks_with_data(path: str, status: os.stat_result) -> Iterator[int]:
    """Yield the numbers of a file's chunks, except those within a hole. Raises OSError."""
    if status.st_blocks * _STAT_BLOCK_BYTES >= status.st_size:
        yield from range(-(-status.st_size // CHUNK_BYTES))
        return
    descriptor, offset = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), 0
    try:
        while (offset := os.lseek(descriptor, offset, os.SEEK_DATA)) < status.st_size:
            yield offset // CHUNK_BYTES
            offset += CHUNK_BYTES - offset % CHUNK_BYTES
    except OSError as error:
        if error.errno != errno.ENXIO:  # no data follows
            raise
    finally:
        os.close(descriptor)


class _Progress:
    """Progress on stderr: one line that is redrawn on a terminal, and occasional lines elsewhere."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet = is_quiet
        self._redraws = not is_quiet and sys.stderr.isatty()
        self._shown_at = time.monotonic()

    def show(self, text: str, *, at_once: bool = False) -> None:
        is_due = at_once or time.monotonic() >= self._shown_at + (_TERMINAL_S if self._redraws else _LOG_S)
        if is_due and not self._is_quiet:
            self._shown_at = time.monotonic()
            print(f"\r{text}\x1b[K" if self._redraws else f"{text}\n", end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._redraws:
            self.show("", at_once=True)


class _Warmup:
    """The state of one run."""

    def __init__(self, cache: WarmupReply, progress: _Progress) -> None:
        self._cache, self._progress = cache, progress
        self._began = time.monotonic()
        self._files = self._bytes = self._cached_bytes = self._fetched_bytes = 0
        self._head = cache.head
        self._cached: dict[_Chunk, WarmupReply] = {}
        self._failures: dict[str, str] = {}
        self._lock, self._stopped = threading.Lock(), threading.Event()

    def scan(self, paths: Sequence[str], device: int) -> list[_Chunk]:
        """List the chunks to cache. Symbolic links and other mounts are not entered, and hard links count once."""
        pending, seen, chunks, needed = list(reversed(paths)), set[int](), list[_Chunk](), 0
        while pending:
            path = pending.pop()
            self._progress.show(f"scanning: {self._files} files")
            try:
                status = os.lstat(path)
                if status.st_dev != device or status.st_ino in seen:
                    continue
                seen.add(status.st_ino)
                if stat.S_ISDIR(status.st_mode):
                    with os.scandir(path) as entries:  # inode order approximates the order on the bricks
                        pending += [entry.path for entry in sorted(entries, key=lambda entry: -entry.inode())]
                elif stat.S_ISREG(status.st_mode):
                    self._files += 1
                    for number in _chunks_with_data(path, status):
                        length = min(CHUNK_BYTES, status.st_size - number * CHUNK_BYTES)
                        self._bytes, needed = self._bytes + length, needed + occupied_bytes(length)
                        if needed <= self._cache.capacity:
                            chunks.append(_Chunk(path, number))
            except OSError as error:
                self._failures[path] = str(error.strerror)
        if needed > self._cache.capacity:
            raise BadConfig(
                f"the files need {_size(needed)} but the disk cache holds {_size(self._cache.capacity)}; "
                "name fewer files, or mount with a larger --cache-size"
            )
        return chunks

    def fill(self, chunks: Sequence[_Chunk], jobs: int) -> None:
        """Cache the chunks. Those that were cached before the run, and that the run evicts, are fetched again."""
        while chunks:
            self._show(at_once=True)
            self._fill_once(iter(chunks), jobs)
            tail, chunks = self._head - self._cache.capacity, []
            for chunk in [chunk for chunk, reply in self._cached.items() if reply.length and reply.position < tail]:
                reply = self._cached.pop(chunk)
                self._cached_bytes -= reply.length
                if reply.was_fetched or reply.position >= self._cache.head:
                    self._failures[chunk.path] = "evicted during the warm-up; mount with a larger --cache-size"
                else:
                    chunks.append(chunk)

    def _fill_once(self, chunks: Iterator[_Chunk], jobs: int) -> None:
        from concurrent.futures import ThreadPoolExecutor, wait  # noqa: PLC0415  # no other command needs it

        with ThreadPoolExecutor(jobs) as pool:
            try:
                workers = [pool.submit(self._work, chunks) for _ in range(jobs)]
                while wait(workers, _TERMINAL_S).not_done:
                    self._show()
            except BaseException:
                self._stopped.set()
                raise
        for worker in workers:
            worker.result()

    def _work(self, chunks: Iterator[_Chunk]) -> None:
        for chunk in chunks:
            if self._stopped.is_set():
                return
            try:
                reply = _request(chunk.path, b"%d" % chunk.number)
            except OSError as error:
                reply = WarmupReply(problem=str(error.strerror), is_fatal=error.errno == errno.ENOTCONN)
            if reply.is_fatal:
                self._stopped.set()
                raise MountQueryFailed(f"{_shown(chunk.path)}: {reply.problem}")
            with self._lock:
                if reply.problem:
                    self._failures[chunk.path] = reply.problem
                self._cached[chunk], self._head = reply, max(self._head, reply.head)
                self._cached_bytes += reply.length
                self._fetched_bytes += reply.length if reply.was_fetched else 0

    def _show(self, *, at_once: bool = False) -> None:
        done, rate = self._cached_bytes, int(self._fetched_bytes / (time.monotonic() - self._began))
        amount = f"{_size(done)} of {_size(self._bytes)} ({done / self._bytes:.0%})"
        self._progress.show(f"caching: {amount}, {_size(rate)}/s", at_once=at_once)

    def report(self) -> Report:
        """Return the result."""
        listed = sorted(self._failures.items())[:_FAILURES_MAX]
        return Report(
            files=self._files,
            bytes=self._bytes,
            cached_bytes=self._cached_bytes,
            fetched_bytes=self._fetched_bytes,
            seconds=round(time.monotonic() - self._began, 3),
            persistent=self._cache.is_durable,
            failed=len(self._failures),
            failures=tuple(Failure(_shown(path), cause) for path, cause in listed),
        )
