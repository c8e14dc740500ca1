"""PREFIX/claims/UUID: which daemon last served a bucket, and how far its log had come (ADR 74).

The object is named by the brick's UUID, so a recovered volume begins without one. All methods block, and raise the
errors of `S3Bucket`.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from dwd.codec.json_record import decode_record
from dwd.model.buckets import parse_s3_url
from dwd.model.errors import CorruptStore, DataBusy, DwError, ObjectArchived
from dwd.model.escaping import shown_text
from dwd.model.log_history import LogHistory
from dwd.model.units import KIB
from dwd.system.net.s3 import S3Bucket

CONTEST_S: Final = 9  # a running daemon restores its contested claim within this time
_BYTES_MAX: Final = 16 * KIB
_TIMEOUT_S: Final = 3.0

_log = logging.getLogger("dwd.metastore")


class Claim(msgspec.Struct, frozen=True):
    """A daemon's claim on a bucket."""

    index: int  # of a durable log entry
    daemon: str  # for messages
    directory: str  # distinguishes its data directory from a copy
    database: str  # the same for its database; empty if the log is embedded
    state: Literal["serving", "contested", "stopped"]
    history: LogHistory | None = None  # from a cluster, whose claim is always in the state "stopped"

    def shares_log_with(self, other: "Claim") -> bool:
        """Return whether the two daemons exclude each other, through the directory's lock or the database's row."""
        return self.directory == other.directory or "" != self.database == other.database


class ClaimObject:
    """The stored claim on one bucket brick."""

    def __init__(self, url: str, uuid: bytes, group: int = 0) -> None:
        self.url: Final = url
        self.uuid: Final = uuid
        self._name, prefix = parse_s3_url(url)
        self._key = f"{prefix}claims/{uuid.hex()}" + (f".{group}" if group else "")
        self._bucket: S3Bucket | None = None

    def read(self) -> Claim | None:
        """Return the claim, or None if there is no intact one."""
        try:
            with self._client() as bucket:
                raw = bucket.get(self._key, _BYTES_MAX)
            return None if raw is None else decode_record(raw, Claim)
        except (CorruptStore, ObjectArchived) as damage:
            _log.warning("%s is unusable and will be rewritten: %s", self._key, damage)
            return None

    def write(self, claim: Claim) -> None:
        """Replace the claim."""
        with self._client() as bucket:
            bucket.put(self._key, msgspec.json.encode(claim))

    def contest(self, own: Claim | None) -> Claim | None:
        """Return the claim, once no daemon with another log than that of `own` can be serving. Raises DataBusy."""
        claim = self.read()
        if claim is None or claim.state == "stopped" or (own is not None and claim.shares_log_with(own)):
            return claim
        _log.info("checking whether %s still serves %s", shown_text(claim.daemon), self.url)
        self.write(replace(claim, state="contested"))
        for _ in range(CONTEST_S):
            time.sleep(1)
            if (claim := self.read()) is not None and claim.state == "serving":
                raise DataBusy(
                    f"{self.url} is being served by {shown_text(claim.daemon)}, and this is a copy of its "
                    "metadata. Two copies would destroy each other's files. To test a restore, use `dwd drill run`"
                )
        return claim

    def close(self) -> None:
        """Close the connections. The next request uses a new client, which reads the credentials again."""
        bucket, self._bucket = self._bucket, None
        if bucket is not None:
            bucket.close()

    @contextmanager
    def _client(self) -> Iterator[S3Bucket]:
        self._bucket = self._bucket or S3Bucket(self._name, timeout_s=_TIMEOUT_S, retry_s=_TIMEOUT_S)
        try:
            yield self._bucket
        except DwError:
            self.close()
            raise
