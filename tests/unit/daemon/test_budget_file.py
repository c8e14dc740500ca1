"""The budget of background work, in the data folder."""

from pathlib import Path

import pytest

from dwd.codec.budget import Budget
from dwd.daemon.operator_files import budget_file
from dwd.model.errors import StoreFailed

KNOWN = Budget(50_000_000, None, 3600.0)
GOLDEN = Path(__file__).parents[2] / "golden" / "budget_v1.bin"


def test_bytes_have_not_changed(tmp_path: Path) -> None:
    """Another version of the program reads what this one wrote."""
    budget_file(tmp_path).write(KNOWN)
    assert (tmp_path / "budget").read_bytes() == GOLDEN.read_bytes()
    assert budget_file(tmp_path).read() == KNOWN


def test_a_damaged_file_bounds_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """As none does; but it is said."""
    assert (budget_file(tmp_path).read(), caplog.text) == (Budget(), "")
    (tmp_path / "budget").write_bytes(GOLDEN.read_bytes()[:-1])
    assert budget_file(tmp_path).read() == Budget()
    assert "dwd heal set" in caplog.text


def test_what_cannot_be_kept_is_said(tmp_path: Path) -> None:
    """With the file's name."""
    with pytest.raises(StoreFailed, match="absent/budget"):
        budget_file(tmp_path / "absent").write(KNOWN)
