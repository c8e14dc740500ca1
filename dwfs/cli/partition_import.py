"""`dwfs import`: replace an ordinary directory with a partition that has the same contents (ADR 63).

A partition is part of its inode numbers, so the files must be copied. The copy is made in a hidden sibling and then
exchanged with the directory atomically. Those two names are all the state, so repeating the command resumes it. A
write fence stops all changes to the original before the last comparison, and keeps it read-only afterward.
"""

import argparse
import ctypes
import fcntl
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.model.errors import Overloaded, Refusal
from dwd.model.escaping import shown_name
from dwd.model.limits import NAME_BYTES_MAX
from dwd.model.partition_ids import partition_of
from dwd.model.units import MIB
from dwd.model.write_fences import ORIGINAL, STAGING, FenceStage
from dwd.system.host.user_files import user_path
from dwfs.cli.diagnostics_client import mounts_of
from dwfs.cli.preflight import absolute
from dwfs.cli.tree_copy import DIRECTORY, TreeCopy, TreeSummary, copy_attributes, opened
from dwfs.cli.tree_fence import TreeFence

_LOCK: Final = b".%s.import-lock"  # a file, because a lock on a directory does not exclude other mounts
_PASSES_MAX: Final = 5
_PROGRESS_S: Final = 2.0
_RENAME_NOREPLACE: Final = 1
_RENAME_EXCHANGE: Final = 2
_UNFENCED_NOTE: Final = (
    "open files were not checked, so a program may still write to the original; the check needs a mount of this "
    "release and `dwd upgrade finalize`"
)
_SETTINGS_NOTE: Final = "a quota, protection or read level that was set on or below the original must be set again"


class ImportedDirectory(msgspec.Struct, frozen=True):
    """The result for one directory."""

    path: str
    changed: bool = False  # false for a dry run, and if it was a partition already
    original: str = ""  # where the original is kept
    entries: int = 0
    bytes: int = 0
    copied: int = 0  # the entries that an earlier run had not copied
    original_changed: bool = False  # during the exchange; the partition lacks those changes
    warnings: tuple[str, ...] = ()


class ImportReport(msgspec.Struct, frozen=True):
    """The result of the command."""

    directories: tuple[ImportedDirectory, ...]
    dry_run: bool


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.epilog = (
        "Stop the programs that use the directory first. The original is kept, read-only, as NAME.before-import. "
        "Repeat the "
        "command to resume it. Exit code: 1 if the original was changed during the switch."
    )
    parser.add_argument(
        "paths", nargs="+", type=user_path, metavar="DIR", help="a directory in a partitioned directory, on a mount"
    )
    parser.add_argument(
        "--wait",
        type=int,
        default=2,
        metavar="SECONDS",
        help="how long to wait for files that are open for writing to be closed (default: %(default)s)",
    )
    parser.add_argument("--dry-run", action="store_true", help="show how much would be copied")
    parser.add_argument("--json", action="store_true", help="print one JSON object on stdout")


def run(parsed: argparse.Namespace) -> ImportReport:
    """Import each directory in turn. Raises DwError."""
    results = []
    for path in map(absolute, parsed.paths):
        try:
            if mounts_of(str(path))[0].path == path:  # its parent here is not its parent in the volume
                raise Refusal(f"{shown_name(os.fsencode(path))} is a mount point; name it on a mount of its parent")
            with opened(os.fsencode(path.parent), DIRECTORY) as parent:
                results.append(_Import(path, parent, parsed.wait).run(dry_run=parsed.dry_run))
        except OSError as error:
            raise Refusal(f"cannot import {shown_name(os.fsencode(path))}: {error.strerror}") from error
    return ImportReport(tuple(results), parsed.dry_run)


def lines_of(report: ImportReport) -> Iterator[str]:
    """Describe the result."""
    for directory in report.directories:
        size = f"{directory.entries} entries, {directory.bytes / MIB:.1f} MiB"
        if not directory.original:
            yield f"{directory.path} is a partition already"
        elif report.dry_run:
            yield f"{directory.path} would be copied into a partition: {size}"
        else:
            yield (
                f"{directory.path} is now a partition: {size}; remove the original, {directory.original}, once nothing "
                "uses it"
            )
        yield from (f"  warning: {warning}" for warning in directory.warnings)


@attrs.define
class _Import:
    """The import of one directory. Its methods raise OSError and DwError."""

    _path: Path
    _parent: int
    _wait_s: float
    _shown_at: float = attrs.field(factory=time.monotonic)

    @property
    def _name(self) -> bytes:
        return os.fsencode(self._path.name)

    def _shown(self, pattern: bytes = b"%s") -> str:
        return shown_name(os.fsencode(self._path.with_name(os.fsdecode(pattern % self._name))))

    def _find(self, pattern: bytes) -> os.stat_result | None:
        with suppress(FileNotFoundError):
            return os.lstat(pattern % self._name, dir_fd=self._parent)
        return None

    def run(self, *, dry_run: bool) -> ImportedDirectory:
        status = os.lstat(self._name, dir_fd=self._parent)
        if not stat.S_ISDIR(status.st_mode):
            raise Refusal(f"{self._shown()} is not a directory")
        if partition_of(os.fstat(self._parent).st_ino):
            raise Refusal(f"{self._shown()} is inside a partition, and partitions cannot be nested")
        if len(ORIGINAL % self._name) > NAME_BYTES_MAX:
            raise Refusal(f"the name of {self._shown()} leaves no space for a suffix; rename it for the import")
        if dry_run:
            return self._import(dry_run=True)
        with self._locked():
            return self._import(dry_run=False)

    def _import(self, *, dry_run: bool) -> ImportedDirectory:
        status, staged = os.lstat(self._name, dir_fd=self._parent), self._find(STAGING)
        if partition_of(status.st_ino) and (staged is None or partition_of(staged.st_ino)):
            return ImportedDirectory(self._shown())
        if self._find(ORIGINAL) is not None:
            raise Refusal(f"{self._shown(ORIGINAL)} exists, and the original would get that name; rename or remove it")
        with opened(self._name, DIRECTORY, self._parent) as source:
            summary = TreeSummary().add(source)
            result = ImportedDirectory(self._shown(), not dry_run, self._shown(ORIGINAL), summary.entries, summary.size)
            if dry_run:
                return msgspec.structs.replace(result, warnings=(_SETTINGS_NOTE,))
            if not partition_of(status.st_ino):  # otherwise an earlier run has made the exchange
                result = self._replace(source, summary, result)
        with opened(STAGING % self._name, DIRECTORY, self._parent) as original:
            TreeFence(original, self._shown(), self._wait_s).begin(FenceStage.RETIRED)
        self._rename(STAGING, ORIGINAL, _RENAME_NOREPLACE)
        return msgspec.structs.replace(result, warnings=(*result.warnings, _SETTINGS_NOTE))

    def _replace(self, source: int, summary: TreeSummary, result: ImportedDirectory) -> ImportedDirectory:
        with opened(self._make_staging(), DIRECTORY, self._parent) as target:
            os.fchown(target, os.geteuid(), os.getegid())
            os.fchmod(target, 0o700)
            fence = TreeFence(source, self._shown(), self._wait_s)
            try:
                copy, summary = self._copy_and_freeze(source, target, fence, summary)
                copy_attributes(source, target, os.fstat(source))
                os.fsync(target)
                self._rename(b"%s", STAGING, _RENAME_EXCHANGE)
            finally:
                is_replaced = partition_of(os.lstat(self._name, dir_fd=self._parent).st_ino)
                if not is_replaced:
                    fence.begin(FenceStage.LIFTED)
        is_changed = not TreeSummary().add(source).matches(summary)
        warnings = (
            (is_changed, f"a program changed the original during the switch; compare it with {self._shown()}"),
            (not fence.is_supported, _UNFENCED_NOTE),
            (copy.outside_links, f"{copy.outside_links} files had hard links elsewhere, and are now separate copies"),
        )
        return msgspec.structs.replace(
            result,
            entries=summary.entries,
            bytes=summary.size,
            copied=copy.copied,
            original_changed=is_changed,
            warnings=tuple(text for applies, text in warnings if applies),
        )

    def _copy_and_freeze(
        self, source: int, target: int, fence: TreeFence, summary: TreeSummary
    ) -> tuple[TreeCopy, TreeSummary]:
        """Copy until the frozen original equals the copy. Return the last pass, with the count of all, and the tree."""
        copied = 0
        for _ in range(_PASSES_MAX):
            fence.wait_for_writers()  # this also ends the freeze of an earlier pass or run
            copy = TreeCopy(source, target, partial(self._show_progress, total=summary.size))
            copy.run()
            copy.copied = copied = copied + copy.copied
            before, summary = summary, TreeSummary().add(source)
            if copy.is_clean and summary.matches(before) and fence.freeze():
                summary = TreeSummary().add(source)
                if summary.matches(before):
                    return copy, summary
        raise Overloaded(f"{self._shown()} keeps changing; stop the programs that use it, and repeat the command")

    def _make_staging(self) -> bytes:
        name = STAGING % self._name
        if is_new := self._find(STAGING) is None:
            os.mkdir(name, 0o700, dir_fd=self._parent)
        if partition_of(os.lstat(name, dir_fd=self._parent).st_ino):
            return name
        if not is_new:
            raise Refusal(f"{self._shown(STAGING)} exists and is not a partition; rename or remove it")
        os.rmdir(name, dir_fd=self._parent)
        raise Refusal(f"new directories next to {self._shown()} do not become partitions; see `dwd partition enable`")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Exclude another import, which would make the partition equal to the original even after the exchange."""
        busy = Refusal(f"{self._shown()} is being imported by another process")
        with opened(_LOCK % self._name, os.O_RDONLY | os.O_CREAT, self._parent) as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise busy from None
            if (named := self._find(_LOCK)) is None or named.st_ino != os.fstat(lock).st_ino:
                raise busy
            try:
                yield
            finally:
                os.unlink(_LOCK % self._name, dir_fd=self._parent)

    def _rename(self, old: bytes, new: bytes, flags: int) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.renameat2(self._parent, old % self._name, self._parent, new % self._name, flags):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        os.fsync(self._parent)

    def _show_progress(self, done: int, total: int) -> None:
        if time.monotonic() - self._shown_at >= _PROGRESS_S:
            self._shown_at = time.monotonic()
            sys.stderr.write(f"{self._shown()}: {done / MIB:.0f} of {total / MIB:.0f} MiB copied\n")
