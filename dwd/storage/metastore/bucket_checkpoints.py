"""Metadata checkpoints in a bucket, below PREFIX/checkpoints/INDEX-TIME/ or, of group N, PREFIX/checkpoints/groups/N/.

A checkpoint is the state store in numbered, compressed pieces, and then the object `seal`, which makes it valid. One of
a large store is an increment (dwd.storage.metastore.increments), and the pieces on which it builds outlive their seals.
All methods block, and raise the errors of `S3Bucket`.
"""

import re
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import zstandard

from dwd.codec.checkpoint import CheckpointSeal, Part, decode_checkpoint_seal, encode_checkpoint_seal
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.buckets import parse_s3_url
from dwd.model.errors import CorruptIdentity, CorruptStore, ObjectArchived, StoreFailed
from dwd.model.ids import VolumeId
from dwd.model.partition_ids import GROUPS, ROOT_GROUP
from dwd.model.units import MIB
from dwd.storage.metastore.checkpoints import draft_checkpoint
from dwd.storage.metastore.copy_throttle import CopyThrottle
from dwd.storage.metastore.increments import (
    Chain,
    PartVerifier,
    are_independent,
    assemble,
)
from dwd.storage.metastore.sqlite_snapshot import copy_bytes
from dwd.system.host.durable_files import file_errors
from dwd.system.net.s3 import S3Bucket

_PIECE_BYTES: Final = 8 * MIB
_SEAL: Final = "seal"
_SEAL_BYTES_MAX: Final = 1 * MIB
_KEY: Final = re.compile(r"([0-9]{20}-[0-9]{20})/(seal|[0-9]{8})")
_GROUP: Final = re.compile(r"[1-9][0-9]{0,4}")
_RETAINED: Final = 2
_FREE_BYTES_MIN: Final = 64 * MIB  # left for the log while the draft exists
_DRAFT: Final = "checkpoint.draft"


@attrs.frozen
class BucketCheckpoints:
    """The checkpoints of one group of a volume."""

    url: str
    volume: VolumeId
    group: int = ROOT_GROUP

    def groups(self) -> set[int]:
        """Return the groups other than the root group that have checkpoints, complete or not."""
        prefix = f"{parse_s3_url(self.url)[1]}checkpoints/{GROUPS}/"
        with closing(self._bucket()) as bucket:
            names = (s3_object.key.removeprefix(prefix).partition("/")[0] for s3_object in bucket.list(prefix))
            return {int(name) for name in names if _GROUP.fullmatch(name)}

    def find(self) -> list[CheckpointSeal]:
        """Return the intact seals, newest first. Their contents are not verified. Raises FormatTooNew."""
        with closing(self._bucket()) as bucket:
            return self._seals(bucket, self._keys(bucket))

    def upload(
        self,
        store: Path,
        identity: VolumeIdentity,
        is_cancelled: Callable[[], bool] | None,
        before_seal: Callable[[], None],
        verifier: PartVerifier | None = None,
    ) -> list[CheckpointSeal]:
        """Store the flushed state, delete all but the two newest checkpoints, and return those.

        With `is_cancelled`, the copy is throttled, and is abandoned once that returns True. With `verifier`, it may be
        an increment. Raises Fault.
        """
        draft = store.with_name(_DRAFT)
        with closing(self._bucket()) as bucket:
            try:
                draft.unlink(missing_ok=True)
                if shutil.disk_usage(store.parent).free < copy_bytes(store) + _FREE_BYTES_MIN:
                    raise StoreFailed(f"{store.parent}: not enough free space for a copy of the state store")
                chain = () if verifier is None else self._continuable(bucket, identity, verifier)
                seal = draft_checkpoint(
                    store, identity, 0, chain, draft, is_cancelled and CopyThrottle(draft, is_cancelled)
                )
                with draft.open("rb") as file:
                    for key in self._pieces(seal):
                        if is_cancelled is not None and is_cancelled():
                            raise StoreFailed("the checkpoint was canceled")
                        bucket.put(key, zstandard.compress(file.read(min(_PIECE_BYTES, seal.length - file.tell())), 1))
            except OSError as error:
                raise StoreFailed(f"{draft}: {error.strerror}") from error
            finally:
                with file_errors(draft):
                    draft.unlink(missing_ok=True)
            before_seal()
            if seal.earlier and not self._is_listed(bucket, seal.earlier):
                raise StoreFailed(f"{self.url}: the checkpoint on which the new one builds has just been deleted")
            bucket.put(self._directory(seal) + _SEAL, encode_checkpoint_seal(seal))
            keys = self._keys(bucket)
            retained = self._seals(bucket, keys)[:_RETAINED]
            if not retained:
                raise StoreFailed(f"{self.url}: the server does not list the checkpoint that it has just stored")
            newest, kept = self._directory(retained[0]), {self._directory(seal) + _SEAL for seal in retained}
            kept.update(key for seal in retained for part in seal.chain for key in self._pieces(part))
            self._delete(bucket, [key for key in keys if key < newest and key not in kept])
        return retained

    def extract(self, seal: CheckpointSeal, target: Path) -> None:
        """Download the state store to a new file. Raises CorruptStore if it does not match its seal, and OSError."""
        with closing(self._bucket()) as bucket:
            try:
                assemble(seal.chain, partial(self._read, bucket), target, self.volume)
            except CorruptStore as damage:
                raise CorruptStore(f"{self.location(seal)}: {damage}") from damage

    def _read(self, bucket: S3Bucket, part: Part) -> Iterator[bytes]:
        for key in self._pieces(part):
            if (compressed := bucket.get(key, 2 * _PIECE_BYTES)) is None:
                raise CorruptStore("a piece is missing")
            try:
                yield zstandard.ZstdDecompressor().stream_reader(compressed).read(_PIECE_BYTES)
            except zstandard.ZstdError as error:
                raise CorruptStore("a piece is damaged") from error

    def _continuable(self, bucket: S3Bucket, identity: VolumeIdentity, verifier: PartVerifier) -> Chain:
        """Return the parts of the second-newest checkpoint, if this node wrote them and they are intact."""
        try:
            seals = self._seals(bucket, self._keys(bucket))
            older = next((seal for seal in seals if are_independent(seal.chain, seals[0].chain)), None)
            if older is None or not older.mark or older.identity.node != identity.node:
                return ()
            chain, read = older.chain, partial(self._read, bucket)
            return chain if self._is_listed(bucket, chain) and verifier.is_intact(self.url, chain, read) else ()
        except ObjectArchived:
            return ()  # a full copy replaces it

    def _is_listed(self, bucket: S3Bucket, chain: Chain) -> bool:
        readable = {s3_object.key for s3_object in bucket.list(self._prefix) if not s3_object.is_archived}
        return all(readable.issuperset(self._pieces(part)) for part in chain)

    def clear(self) -> None:
        """Delete all checkpoints."""
        with closing(self._bucket()) as bucket:
            self._delete(bucket, self._keys(bucket))

    def location(self, seal: CheckpointSeal) -> str:
        """Return the URL of a checkpoint."""
        return f"s3://{parse_s3_url(self.url)[0]}/{self._directory(seal)}".removesuffix("/")

    def _bucket(self) -> S3Bucket:
        return S3Bucket(parse_s3_url(self.url)[0])

    @property
    def _prefix(self) -> str:
        return f"{parse_s3_url(self.url)[1]}checkpoints/" + (f"{GROUPS}/{self.group}/" if self.group else "")

    def _directory(self, seal: CheckpointSeal | Part) -> str:
        return f"{self._prefix}{seal.applied:020d}-{seal.taken:020d}/"

    def _pieces(self, seal: CheckpointSeal | Part) -> list[str]:
        return [f"{self._directory(seal)}{number:08d}" for number in range(-(-seal.length // _PIECE_BYTES))]

    def _keys(self, bucket: S3Bucket) -> list[str]:
        return [
            s3_object.key
            for s3_object in bucket.list(self._prefix)
            if _KEY.fullmatch(s3_object.key.removeprefix(self._prefix))
        ]

    def _seals(self, bucket: S3Bucket, keys: Collection[str]) -> list[CheckpointSeal]:
        seals: list[CheckpointSeal] = []
        for key in sorted((key for key in keys if key.endswith(_SEAL)), reverse=True):
            try:
                seal = decode_checkpoint_seal(bucket.get(key, _SEAL_BYTES_MAX) or b"")
            except CorruptIdentity:
                continue  # like an incomplete checkpoint
            except ObjectArchived:
                if not seals:
                    raise
                break  # a newer checkpoint replaces it
            if seal.identity.volume == self.volume and key == self._directory(seal) + _SEAL:
                seals.append(seal)
        return seals

    def _delete(self, bucket: S3Bucket, keys: Collection[str]) -> None:
        bucket.delete([key for key in keys if key.endswith(_SEAL)])  # first, so that no seal outlives its pieces
        bucket.delete([key for key in keys if not key.endswith(_SEAL)])
