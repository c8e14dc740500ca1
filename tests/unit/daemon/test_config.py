"""Settings: the command line overrides the file, which overrides the defaults."""

from pathlib import Path

import pytest

from dwd.daemon.config import ConfigFile, ServeOptions, read_config, with_config
from dwd.model.errors import BadConfig
from dwd.model.protection import Protection
from dwd.model.tiers import Tier
from dwd.system.host.user_files import default_data


def test_without_a_file_only_the_command_line_applies(tmp_path: Path) -> None:
    """A missing file or directory is not an error."""
    assert read_config(tmp_path / "absent") == ConfigFile()
    given = ServeOptions(tmp_path, bricks=6, protection="4+2", metadata_mirrors=2)
    assert with_config(given) == given


def test_the_file_supplies_options_missing_from_the_command_line(tmp_path: Path) -> None:
    """Relative paths start at the file's directory."""
    (tmp_path / "dwd.toml").write_text('brick_paths = ["b1", "/disk2"]\nprotection = "Replica2"\nadmin_group = "ops"\n')
    options = with_config(ServeOptions(tmp_path))
    assert options == ServeOptions(
        tmp_path, brick_paths=(tmp_path / "b1", Path("/disk2")), protection="Replica2", strict=False, admin_group="ops"
    )
    assert options.settings() == {
        "brick_paths": f"{tmp_path}/b1, /disk2", "protection": "Replica2", "admin_group": "ops",
    }  # fmt: skip
    overridden = with_config(ServeOptions(tmp_path, bricks=3, protection="None"))
    assert (overridden.bricks, overridden.brick_paths, overridden.protection) == (3, (), "None")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("colour = 1\n", "colour"),
        ("bricks = 'six'\n", "bricks"),
        ("bricks = 0\n", "bricks"),
        ("bricks = 257\n", "between 1 and 256"),
        ("bricks = 2\nbrick_paths = ['a']\n", "not both"),
        ("protection = 'RAID0'\n", "RAID0"),
        ("metadata_mirrors = -1\n", "metadata mirrors = -1"),
        ("lead_in = 'eu/a/r1/n1'\n", "REGION/ZONE/RACK"),
        ("lead_in = 'eu/'\n", "'eu/'"),
        ("protection =\n", "line 1"),
        ("bricks = 2\nbricks = 3\n", "line 2"),
        ("a = '\udcff'\n", "UTF-8"),
        ("#" * ((1 << 20) + 1), "larger than"),
        ("bricks = " + "[" * 5000, "nested"),
        ("bricks = " + "9" * 5000, "digits"),
    ],
    ids=lambda text: text[:20],
)
def test_an_invalid_file_is_refused_with_its_path_and_the_error(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "dwd.toml").write_bytes(text.encode("utf-8", "surrogateescape"))
    with pytest.raises(BadConfig) as caught:
        with_config(ServeOptions(tmp_path))
    assert str(tmp_path / "dwd.toml") in str(caught.value)
    assert message in str(caught.value)


def test_a_command_line_error_is_not_blamed_on_the_file(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match=r"command line.*not both"):
        with_config(ServeOptions(tmp_path, bricks=2, brick_paths=(Path("a"),)))
    with pytest.raises(BadConfig, match=r"command line.*bricks = -1"):
        with_config(ServeOptions(tmp_path, bricks=-1))


def test_the_file_sets_the_snapshot_policy(tmp_path: Path) -> None:
    """Omitted settings keep their defaults, and an invalid one is named in the error."""
    (tmp_path / "dwd.toml").write_text("snapshot_entries = 500\nsnapshot_mib = 2\n")
    policy = with_config(ServeOptions(tmp_path)).snapshot_policy
    assert (policy.entries, policy.bytes, policy.age_s) == (500, 2 << 20, 86_400.0)
    (tmp_path / "dwd.toml").write_text("snapshot_hours = 0\n")
    with pytest.raises(BadConfig, match="snapshot_hours = 0"):
        with_config(ServeOptions(tmp_path))


def test_the_default_data_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is DWFS_DATA if set, and otherwise under the home directory."""
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("DWFS_DATA", "/srv/data")
    assert default_data() == Path("/srv/data")
    monkeypatch.delenv("DWFS_DATA")
    assert default_data() == Path("/home/me/.local/share/dwfs")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("metrics_listen = 'somewhere'\n", "HOST:PORT"),
        ("metrics_listen = '0.0.0.0:9000'\n", "metrics_token_file"),
        ("metrics_listen = 'node1.example.org:9000'\n", "metrics_token_file"),
        ("metrics_interval_s = 0.1\n", "metrics_interval_s"),
        ("metrics_interval_s = 1e9\n", "metrics_interval_s"),
    ],
)
def test_metrics_settings_are_validated(tmp_path: Path, text: str, message: str) -> None:
    """A non-local listener needs a token, and the reporting interval has a lower and an upper limit."""
    (tmp_path / "dwd.toml").write_text(text)
    with pytest.raises(BadConfig, match=message):
        with_config(ServeOptions(tmp_path))
    (tmp_path / "dwd.toml").write_text("metrics_listen = '0.0.0.0:9000'\nmetrics_token_file = 'token'\n")
    assert with_config(ServeOptions(tmp_path)).metrics_token_file == tmp_path / "token"


def test_a_tier_that_the_volume_does_not_meet_is_reported(tmp_path: Path) -> None:
    """Without a tier there is no requirement."""
    made = Protection(1, 2)
    assert ServeOptions(tmp_path).unmet(made) == ""
    assert ServeOptions(tmp_path, tier=Tier.SMB).unmet(made).startswith("tier smb specifies 6+3, but the volume was")


def test_a_decimal_size_is_rounded_down(tmp_path: Path) -> None:
    (tmp_path / "dwd.toml").write_text('cache_mib = "20GB"')
    assert read_config(tmp_path).cache_mib == 19073


@pytest.mark.parametrize(("typed", "meant"), [("scrub-days", "scrub_days"), ("cache", "cache_mib"), ("Teir", "tier")])
def test_a_mistyped_key_gets_a_suggestion(tmp_path: Path, typed: str, meant: str) -> None:
    (tmp_path / "dwd.toml").write_text(f"{typed} = 7")
    with pytest.raises(BadConfig, match=f"`{typed}`; did you mean `{meant}`"):
        read_config(tmp_path)
