"""What the program knows of its own sources."""

from pathlib import Path

import pytest

import dwd
from dwd.monitoring.io import source_index


def test_the_fingerprint_is_of_what_writes_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wherever it is installed, and whatever else has changed."""

    def fingerprint(place: str, changed: str = "") -> str:
        for package in ("model", "namespace", "services"):
            (tmp_path / place / package).mkdir(parents=True)
            (tmp_path / place / package / "some.py").write_text("new" if package == changed else "old")
        monkeypatch.setattr(dwd, "__file__", str(tmp_path / place / "__init__.py"))
        return source_index.rows_fingerprint()

    assert fingerprint("a") == fingerprint("b") == fingerprint("c", "services")
    assert len({fingerprint("d"), fingerprint("e", "model"), fingerprint("f", "namespace")}) == 3
