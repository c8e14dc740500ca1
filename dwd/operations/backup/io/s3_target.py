"""A backup target in an S3 bucket.

A process locks it by writing an object below locks/ and then listing the others, and rewrites that object periodically.
A lock is abandoned if its process ran on this machine and has ended, or if its date is far from the server's time. That
clock may have jumped, so such a lock is first watched for a renewal.
"""

import math
import os
import re
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from dwd.model.buckets import parse_s3_url
from dwd.model.errors import DwError, Fault
from dwd.operations.backup.io.target import locked_error
from dwd.system.net.s3 import S3Bucket

_RENEWAL_S: Final = 30.0
_WATCH_S: Final = 2.5 * _RENEWAL_S
_VALID_S: Final = 300.0  # the holder stops after this long without a renewal
_ABANDONED_S: Final = 600.0  # leaves time for the holder's last requests to end
_TIERED_AFTER_S: Final = 90 * 86_400  # Intelligent-Tiering archives no object earlier
_TIER_SAMPLES: Final = 100  # each takes a request; names are digests, so the first ones are a random sample
_LOCK_NAME: Final = re.compile(r"(shared|exclusive)-([0-9a-f]{16})-([0-9]{1,9})-[0-9a-f]{16}")


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)  # includes the time spent suspended


def _process_space() -> str:
    """Return an id of the set of processes whose pids this process can check."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
        return sha256(f"{boot} {os.readlink('/proc/self/ns/pid')}".encode()).hexdigest()[:16]
    except OSError:
        return secrets.token_hex(8)


def _has_ended(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except PermissionError:
        return False
    return False


class S3Target:
    """Implements Target."""

    is_stream = False

    def __init__(self, url: str) -> None:
        bucket, self._prefix = parse_s3_url(url)
        self.location = url
        self._bucket = S3Bucket(bucket)
        self._valid_until = -math.inf

    def get(self, name: str, limit: int) -> bytes | None:
        """See Target."""
        return self._bucket.get(self._prefix + name, limit + 1)

    def put(self, name: str, content: bytes) -> None:
        """See Target."""
        self._bucket.put(self._prefix + name, content)

    def delete(self, names: Sequence[str]) -> None:
        """See Target."""
        self._bucket.delete([self._prefix + name for name in names])

    def list(self, directory: str) -> Iterator[tuple[str, int]]:
        """See Target."""
        for listed in self._bucket.list(f"{self._prefix}{directory}/"):
            yield listed.key.removeprefix(self._prefix), listed.size

    def inventory(self, directory: str) -> Iterator[tuple[str, bool]]:
        """See Target. Listings do not show the tiers of Intelligent-Tiering, so those objects are only sampled."""
        samples = 0
        for listed in self._bucket.list(f"{self._prefix}{directory}/"):
            is_sampled = (
                listed.is_tiered and samples < _TIER_SAMPLES and time.time() - listed.modified > _TIERED_AFTER_S
            )
            samples += is_sampled
            is_archived = listed.is_archived or (is_sampled and self._bucket.is_in_archive_tier(listed.key))
            yield listed.key.removeprefix(self._prefix), is_archived

    def sync(self) -> None:
        """See Target. Every request is durable."""

    @contextmanager
    def lock(self, *, exclusive: bool) -> Iterator[None]:
        """See Target."""
        space, released = _process_space(), threading.Event()
        name = f"{'exclusive' if exclusive else 'shared'}-{space}-{os.getpid()}-{secrets.token_hex(8)}"
        renewal = threading.Thread(target=self._renew, args=(name, released), daemon=True)
        self._valid_until = _now() + _VALID_S
        self.put(f"locks/{name}", b"")
        renewal.start()
        try:
            self._check_others(name, space, exclusive=exclusive)
            yield
        finally:
            released.set()
            renewal.join()
            with suppress(DwError):  # it is then abandoned
                self.delete([f"locks/{name}"])

    def _lock_dates(self) -> dict[str, float]:
        directory = f"{self._prefix}locks/"
        return {listed.key.removeprefix(directory): listed.modified for listed in self._bucket.list(directory)}

    def _check_others(self, own: str, space: str, *, exclusive: bool) -> None:
        written, ended, stale = self._lock_dates(), [], []
        if own not in written:
            raise Fault(f"{self.location}: the server's listings omit new objects, so the target cannot be locked")
        for name, modified in written.items():
            if (
                name == own
                or (found := _LOCK_NAME.fullmatch(name)) is None
                or not (exclusive or found[1] == "exclusive")
            ):
                continue
            if found[2] == space and _has_ended(int(found[3])):
                ended.append(name)
            elif abs(written[own] - modified) > _ABANDONED_S:
                stale.append(name)
            else:
                raise locked_error(self.location, exclusive=exclusive)
        if stale:
            time.sleep(_WATCH_S)
            if any(name in stale and modified != written[name] for name, modified in self._lock_dates().items()):
                raise locked_error(self.location, exclusive=exclusive)
        for name in (*ended, *stale):
            with suppress(DwError):  # the next process finds it abandoned too
                self.delete([f"locks/{name}"])

    def _renew(self, name: str, released: threading.Event) -> None:
        while not released.wait(_RENEWAL_S):
            began = _now()
            with suppress(DwError):  # check_lock() reports a persistent failure
                self.put(f"locks/{name}", b"")
                if _now() < self._valid_until:
                    self._valid_until = began + _VALID_S

    def check_lock(self) -> None:
        """See Target."""
        if _now() >= self._valid_until:
            raise Fault(f"{self.location}: the lock could not be renewed for {_VALID_S:.0f} s; run the command again")

    def finish(self) -> None:
        """See Target."""

    def close(self) -> None:
        """See Target."""
        self._bucket.close()
