"""The writes with which a drill measures the recovery point and the recovery time."""

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from dwd.model.errors import DwError, Fault
from dwd.model.escaping import shown_error
from dwd.operations.backup.io.volume_client import VolumeClient

_RECORD_BYTES: Final = 4096
_RECORDS_MAX: Final = 4096
CANARY_BYTES_MAX: Final = (_RECORDS_MAX + 2) * _RECORD_BYTES
_INTERVAL_S: Final = 0.05
_PROBE_S_MAX: Final = 120.0  # after the recovery has ended


class Canary:
    """A file of random records in the root directory. Times are those of time.monotonic()."""

    def __init__(self, client: VolumeClient) -> None:
        self.name: Final = f".dwd-drill-{secrets.token_hex(8)}".encode()
        self.acknowledged: Final[list[tuple[float, bytes]]] = []
        self.usable_at: float | None = None  # when a read and a write first succeeded after the failure
        self.error = ""  # the latest
        self._client = client

    def write(self, count: int) -> None:
        """Append records, each durably. Raises Fault."""
        number = self._client.open_in_root(self.name)
        for _ in range(count):
            record = secrets.token_bytes(_RECORD_BYTES)
            self._client.write_durably(number, len(self.acknowledged) * _RECORD_BYTES, record)
            self.acknowledged.append((time.monotonic(), record))
            time.sleep(_INTERVAL_S)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep appending while the caller injects a failure."""

        def append(stop: threading.Event) -> None:
            while not stop.is_set() and len(self.acknowledged) < _RECORDS_MAX:
                try:
                    self.write(1)
                except DwError as error:  # the failure has struck, and this write was not acknowledged
                    self.error = shown_error(error)
                    return

        with _in_thread(append) as (thread, stop):
            yield
            stop.set()
            thread.join()

    @contextmanager
    def probing(self, data: Path) -> Iterator[None]:
        """Try to use the volume through a node while the caller recovers it. Raises Fault if that never succeeds."""

        def probe(stop: threading.Event) -> None:
            while self.usable_at is None and not stop.is_set():
                try:
                    self._read_and_write(data)
                    self.usable_at = time.monotonic()
                except DwError as error:
                    self.error = shown_error(error)
                    stop.wait(_INTERVAL_S)

        with _in_thread(probe) as (thread, _):
            yield
            thread.join(_PROBE_S_MAX)
        if self.usable_at is None:
            raise Fault(f"the recovered volume cannot be read and written: {self.error}")

    def _read_and_write(self, data: Path) -> None:
        self._client.connect(data)
        number = self._client.open_in_root(self.name)
        self._client.read(number, 0, _RECORD_BYTES)
        offset, record = (_RECORDS_MAX + 1) * _RECORD_BYTES, secrets.token_bytes(_RECORD_BYTES)
        self._client.write_durably(number, offset, record)
        if self._client.read(number, offset, _RECORD_BYTES) != record:
            raise Fault("a read did not return the data that was written")

    def losses(self, failed_at: float) -> tuple[int, float]:
        """Return the number of lost records, and the time from the last one before any loss to the failure."""
        number = self._client.open_in_root(self.name)
        lost = []
        for index, (_, record) in enumerate(self.acknowledged):
            try:
                is_intact = self._client.read(number, index * _RECORD_BYTES, _RECORD_BYTES) == record
            except Fault:
                is_intact = False
            if not is_intact:
                lost.append(index)
        return len(lost), (failed_at - self.acknowledged[max(lost[0] - 1, 0)][0] if lost else 0.0)


@contextmanager
def _in_thread(work: Callable[[threading.Event], None]) -> Iterator[tuple[threading.Thread, threading.Event]]:
    """Run a function in a thread, and ask it to stop on exit. An interrupted drill must not wait for it."""
    stop = threading.Event()
    thread = threading.Thread(target=work, args=(stop,), daemon=True)
    thread.start()
    try:
        yield thread, stop
    finally:
        stop.set()
