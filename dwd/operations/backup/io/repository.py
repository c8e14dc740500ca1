"""The backups in a target. Nothing is returned before its signature or digest has been checked.

backups/ID.json, ID.sig   a manifest and its signature; the backup exists once the manifest does
backups/ID.N.epoch        marks a backup after which the clock went back (dwd.operations.backup.core.order)
objects/HH/DIGEST         the objects of all backups
damaged/DIGEST            marks an object that failed verification, so that the next backup replaces it
"""

import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import attrs

from dwd.codec.merkle_tree import MerkleTree
from dwd.model.errors import CorruptStore, DataBusy, FormatTooNew, NotFound, NotTrusted, ObjectArchived, Refusal
from dwd.model.units import NS_PER_S
from dwd.operations.backup.core.manifest import (
    MANIFEST_BYTES_MAX,
    Manifest,
    backup_id,
    decode_manifest,
    manifest_name,
    signature_name,
)
from dwd.operations.backup.core.objects import OVERHEAD_BYTES, Entry, decode_index, decode_object
from dwd.operations.backup.core.order import SKEW_S, BackupOrder
from dwd.operations.backup.io.directory_target import DirectoryTarget
from dwd.operations.backup.io.s3_target import S3Target
from dwd.operations.backup.io.stream import StreamTarget
from dwd.operations.backup.io.target import Target
from dwd.system.host.durable_files import file_errors
from dwd.system.pki.signing import is_signed
from dwd.wire.admin.backup import STANDARD_STREAM, BackupListReport, BackupRow
from dwd.wire.admin.protocol import Progress

ShowProgress: TypeAlias = Callable[[Progress], None]
Signers: TypeAlias = frozenset[str] | None  # the pinned fingerprints; None accepts any signer

LATEST: Final = "latest"
UNPINNED: Final = (
    "the signer was not pinned, so anyone who can write to the target could have made this backup; compare the "
    "fingerprint with the output of `dwd backup key`, or pass --key"
)
UNUSABLE: Final = (CorruptStore, FormatTooNew, NotTrusted)  # what Repository.load() raises for a bad backup
_SIGNATURE_BYTES: Final = 64
_OBJECT_NAME: Final = re.compile(r"objects/([0-9a-f]{2})/(\1[0-9a-f]{62})")
_MARK_NAME: Final = re.compile(r"damaged/([0-9a-f]{64})")


class ObjectDamaged(CorruptStore):
    """An object is missing or does not match its digest."""

    def __init__(self, message: str, entry: Entry) -> None:
        super().__init__(message)
        self.entry = entry


@attrs.frozen
class SignedManifest:
    """A manifest whose signature is valid, with the stored form of both."""

    manifest: Manifest
    stored: bytes
    signature: bytes


def no_progress(_: Progress) -> None:
    """Discard a progress update."""


def digest_of(name: str) -> bytes | None:
    """Return the digest of the object with this name, or None if the name is not that of an object."""
    found = _OBJECT_NAME.fullmatch(name)
    return None if found is None else bytes.fromhex(found[2])


def mark_name(digest: bytes) -> str:
    """Return the name of the file that marks an object as damaged."""
    return f"damaged/{digest.hex()}"


@attrs.frozen
class Repository:
    """The backups of one volume. Methods block, and raise the errors of Target."""

    target: Target
    signers: Signers = None

    def _order(self) -> BackupOrder:
        return BackupOrder(name for name, _ in self.target.list("backups"))

    def ids(self) -> list[str]:
        """Return the ids of all backups, in the order in which they were taken."""
        order = self._order()
        if len(order.current) > 1 and order.current[-1] > backup_id(time.time_ns() + SKEW_S * NS_PER_S):
            # Releases up to 0.3.0 end no epoch, so they may have taken backups after the one with a future date.
            with suppress(*UNUSABLE, ObjectArchived):  # reported when that backup is used
                by_log = sorted(order.current, key=lambda backup: self.load(backup).manifest.log_index)
                return order.ids[: -len(by_log)] + by_log
        return order.ids

    def begin_backup(self) -> int:
        """Return the time of a new backup in nanoseconds, and make it follow all others. The caller holds the lock."""
        order, created_ns = self._order(), time.time_ns()
        for name in order.marks_before(backup_id(created_ns)):
            self.target.put(name, b"")
        return created_ns

    def choose(self, backup: str) -> str:
        """Return the id of an existing backup; "" and "latest" stand for the one taken last. Raises NotFound."""
        ids = self.ids()
        if not ids:
            raise NotFound(f"{self.target.location} contains no backups")
        if backup not in {"", LATEST, *ids}:
            raise NotFound(f"{self.target.location} has no backup {backup!r}; `dwd backup ls` lists the ids")
        return backup if backup in ids else ids[-1]

    def load(self, backup: str) -> SignedManifest:
        """Read a manifest and check its signature and signer. Raises UNUSABLE."""
        name = manifest_name(backup)
        signature = self.target.get(signature_name(backup), _SIGNATURE_BYTES)
        stored = self.target.get(name, MANIFEST_BYTES_MAX)
        if stored is None or signature is None:
            raise CorruptStore(f"{name if stored is None else signature_name(backup)} is missing")
        try:
            manifest = decode_manifest(stored)
        except (CorruptStore, FormatTooNew) as error:
            raise type(error)(f"{name}: {error}") from error
        if not is_signed(bytes.fromhex(manifest.public_key), signature, stored):
            raise CorruptStore(f"{name} does not match its signature {signature_name(backup)}")
        if manifest.id != backup:
            raise CorruptStore(f"{name} is the manifest of another backup")
        if self.signers is not None and manifest.signer not in self.signers:
            raise NotTrusted(
                f"backup {backup} has the signer {manifest.signer}, which is not a pinned key; if that key is "
                "yours, pass it with --key"
            )
        return SignedManifest(manifest, stored, signature)

    def fetch(self, entry: Entry) -> bytes | None:
        """Return an object as it is stored, unverified, or None if it is missing."""
        return self.target.get(entry.name, entry.length + OVERHEAD_BYTES)

    def read(self, entry: Entry) -> bytes:
        """Return an object's verified content. Raises ObjectDamaged."""
        return verified(entry, self.fetch(entry))

    def reader(self, entry: Entry) -> Callable[[], bytes]:
        """Return a function that does read() in any thread. A stream's object is fetched now."""
        return partial(verified, entry, self.fetch(entry)) if self.target.is_stream else partial(self.read, entry)

    def indexes(self, manifest: Manifest) -> Iterator[tuple[Entry, list[Entry]]]:
        """Yield each index with its entries, and finally check the Merkle root. Raises CorruptStore.

        An index of indexes precedes them, and is yielded without entries.
        """
        tree = MerkleTree()
        for index, entries in self._walk(manifest.index_entries(), manifest.index_levels):
            for entry in entries:
                tree.add(entry.encode())
            yield index, entries
        if tree.root().hex() != manifest.merkle_root:
            raise CorruptStore(f"the objects of backup {manifest.id} do not match its Merkle root")

    def _walk(self, indexes: list[Entry], levels: int) -> Iterator[tuple[Entry, list[Entry]]]:
        for index in indexes:
            entries = decode_index(self.read(index), of_indexes=levels > 0)
            yield index, [] if levels else entries
            if levels:
                yield from self._walk(entries, levels - 1)

    def entries(self, manifest: Manifest) -> Iterator[Entry]:
        """Yield the entries of all indexes. Raises as indexes()."""
        for _, entries in self.indexes(manifest):
            yield from entries

    def marked(self) -> Iterator[bytes]:
        """Yield the digests of the objects that are marked as damaged."""
        for name, _ in self.target.list("damaged"):
            if found := _MARK_NAME.fullmatch(name):
                yield bytes.fromhex(found[1])

    @contextmanager
    def locked(self, wait_s: float, *, exclusive: bool) -> Iterator[None]:
        """Lock the target: shared to add a backup, exclusive to delete. Raises DataBusy after `wait_s`."""
        deadline = time.monotonic() + wait_s
        with ExitStack() as stack:
            while True:
                try:
                    stack.enter_context(self.target.lock(exclusive=exclusive))
                    break
                except DataBusy:
                    if time.monotonic() >= deadline:
                        raise
                    time.sleep(0.2 + secrets.randbelow(800) / 1000)  # two contenders must not stay in step
            yield


def verified(entry: Entry, stored: bytes | None) -> bytes:
    """Return the content of a fetched object. Raises ObjectDamaged."""
    if stored is None:
        raise ObjectDamaged(f"{entry.name} is missing", entry)
    try:
        return decode_object(entry, stored)
    except CorruptStore as error:
        raise ObjectDamaged(str(error), entry) from error


@contextmanager
def open_repository(
    location: str, signers: Signers = None, *, streams: bool = True, create: bool = False
) -> Iterator[Repository]:
    """Open a directory, an s3:// URL or, with `streams`, an export. Without `create`, it must exist."""
    with closing(_open_target(location, streams=streams, create=create)) as target:
        yield Repository(target, signers)


def _open_target(location: str, *, streams: bool, create: bool) -> Target:
    if "://" in location:
        return S3Target(location)
    path = Path(location)
    with file_errors(location):
        if location != STANDARD_STREAM:
            if path.is_dir() or (create and not path.exists()):
                return DirectoryTarget(path)
            if not path.exists():
                raise NotFound(f"{location} does not exist")
        if not streams:
            raise Refusal(f"{location} is not a directory or an s3:// URL; only ls, verify and restore read an export")
        if location == STANDARD_STREAM:
            return StreamTarget("standard input", os.fdopen(os.dup(0), "rb"))
        return StreamTarget(location, path.open("rb"))


def list_backups(location: str) -> BackupListReport:
    """List the backups in a target. Raises Refusal, Fault."""
    rows, problems = [], []
    with open_repository(location) as repository:
        for backup in repository.ids():
            try:
                manifest = repository.load(backup).manifest
            except (*UNUSABLE, ObjectArchived) as error:
                problems.append(str(error))
                continue
            sizes = {"inodes": manifest.inodes, "data_bytes": manifest.data_bytes}
            rows.append(
                BackupRow(
                    id=backup,
                    created=manifest.created,
                    node=manifest.node,
                    volume=manifest.volume,
                    signer=manifest.signer,
                    encrypted=manifest.key is not None,
                    complete=not manifest.unreadable_segments,
                    **sizes,
                )
            )
    return BackupListReport(backups=tuple(rows), problems=tuple(problems))
