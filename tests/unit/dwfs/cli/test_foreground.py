"""What a mount process reads of its daemon's settings."""

from pathlib import Path

import pytest

from dwfs.starting import log_format_in


@pytest.mark.parametrize(
    ("settings", "found"),
    [
        (b'bricks = 6\nlog_format = "json"\n', "json"),
        (b'log_format = "console"', "console"),
        (b"bricks = 6", "console"),
        (b'log_format = "xml"', "console"),
        (b"log_format = \xff", "console"),
        (b"a = " + b"[" * 5000, "console"),
        (b"a = " + b"9" * 5000, "console"),
        (b'log_format = "json"\n' + b"\n" * (1 << 20) + b"[", "console"),
    ],
)
def test_a_mount_logs_as_its_daemon_is_told(tmp_path: Path, settings: bytes, found: str) -> None:
    """Whatever else stands there: the daemon refuses what is wrong, and names it."""
    (tmp_path / "dwd.toml").write_bytes(settings)
    assert log_format_in(tmp_path) == found
    assert log_format_in(tmp_path / "absent") == "console"
