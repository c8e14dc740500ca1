"""A wrong wall clock for single processes, through libfaketime. The machine's clock is never changed."""

from pathlib import Path

import pytest


class ShiftedClock:
    """An offset that processes started with `environment` follow within a second. Monotonic clocks are unaffected."""

    def __init__(self, path: Path, offset: str = "+0") -> None:
        libraries = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        if not libraries:
            pytest.skip("libfaketime is not installed")
        self._path = path
        self.environment = {
            "LD_PRELOAD": str(libraries[0]),
            "FAKETIME_TIMESTAMP_FILE": str(path),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        self.shift(offset)

    def shift(self, offset: str) -> None:
        """Set the offset from the true time, such as `+3y`, `-100d` or `+0`."""
        draft = self._path.with_suffix(".new")
        draft.write_text(offset + "\n")
        draft.replace(self._path)
