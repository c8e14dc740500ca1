"""User-edited files are accepted in the encodings that editors use, and `~` is expanded in every path."""

import time
import tomllib
from pathlib import Path
from random import Random

import pytest

from dwd.codec.user_text import decode_toml
from dwd.daemon.config import ServeOptions, keep_choices, read_config, with_config
from dwd.model.errors import BadConfig
from dwd.model.tiers import Tier
from dwd.operations.backup.core.runbook import decode_runbook
from dwd.operations.backup.io.signing import pinned_signers
from dwd.system.host.user_files import expand_tilde
from dwd.system.pki.token_file import read_token
from dwfs.config import parse_options
from dwfs.starting import log_format_in
from tests.harness.time_limits import time_limit

_COSTLY = {
    "a." * 30_000 + "a = 1": "dotted key",
    "[" + '"a" . ' * 10_000 + "a]": "dotted key",
    "a = " + "{a=" * 20_000: "nested",
    "".join(f"k{number}.a.a.a.a=1\n" for number in range(10_000)): "keys and values",
    "#" * (2 << 20): "larger than|at most",
    "k" * 60_000 + " = 1": "unknown field",
    'description = "a\\u0000b"': "NUL",
}


@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["plain", "bom"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_windows_encodings(tmp_path: Path, encoding: str, mark: str) -> None:
    """The configuration stays readable after the daemon has added a key to it."""

    def saved(name: str, text: str) -> Path:
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes((mark + text.replace("\n", "\r\n")).encode(encoding))
        return tmp_path / name

    saved("dwd.toml", '# café\nlog_format = "json"\nbrick_paths = ["é"]\n')
    assert log_format_in(tmp_path) == "json"
    keep_choices(ServeOptions(tmp_path, tier=Tier.SMB))
    assert (read_config(tmp_path).tier, read_config(tmp_path).brick_paths) == ("smb", ("é",))
    assert read_token(saved("token", "t" * 1024 + "\n")) == "t" * 1024
    assert pinned_signers(str(saved("key", f"SHA256:{'a' * 64}\n"))) == {f"SHA256:{'a' * 64}"}
    assert decode_runbook(saved("r.toml", '[[steps]]\nname = "é"\nrun = "status"\n').read_bytes()).steps[0].name == "é"


def test_a_legacy_encoding_is_accepted_only_in_comments(tmp_path: Path) -> None:
    """In a value, its meaning would be a guess."""
    (tmp_path / "dwd.toml").write_text("bricks = 3 # café\n", "cp1252")
    assert read_config(tmp_path).bricks == 3
    (tmp_path / "dwd.toml").write_text('\nbrick_paths = ["café"]\n', "cp1252")
    with pytest.raises(BadConfig, match=r"line 2.*save the file as UTF-8"):
        read_config(tmp_path)


@pytest.mark.parametrize("text", _COSTLY, ids=lambda text: text[:8])
def test_costly_files_are_refused_quickly(tmp_path: Path, text: str) -> None:
    """The message is short and names the cause."""
    (tmp_path / "dwd.toml").write_text(text)
    began = time.process_time()
    for read in (lambda: read_config(tmp_path), lambda: decode_runbook(text.encode())):
        with pytest.raises(BadConfig, match=_COSTLY[text]) as caught:
            read()
        assert len(str(caught.value)) < 600
    assert log_format_in(tmp_path) == "console"
    assert time.process_time() - began < time_limit(2)


def test_strings_and_comments_neither_hide_nor_imitate_a_long_key() -> None:
    """The scan agrees with tomllib on where they end."""
    rng = Random(29)
    for _ in range(5000):
        quote = rng.choice(('"', "'", '"""', "'''"))
        body = "".join(rng.choices(('"', "'", "\\", "\\", "#", "\n", "." * 20, "[" * 20), k=rng.randrange(6)))
        start = f"# {quote}\nt = {{a = {quote}{body}{quote}, "
        try:
            expected = tomllib.loads(start + "b = 1}")
        except tomllib.TOMLDecodeError:
            continue
        assert decode_toml(start + "b = 1}") == expected
        with pytest.raises(BadConfig, match="dotted key"):
            decode_toml(start + "b." * 20 + "b = 1}")


def test_settings_accept_units_and_tilde_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory that is literally named ~ keeps being used."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "~/old").mkdir(parents=True)
    (tmp_path / "dwd.toml").write_text(
        'brick_paths = ["~/d1", "~/old"]\ncheckpoint_interval_s = "1h"\nsnapshot_mib = "1.5G"\nscrub_days = 7\n'
    )
    options = with_config(ServeOptions(tmp_path))
    assert options.brick_paths == (tmp_path / "home/d1", tmp_path / "~/old")
    assert (options.checkpoint_s, options.snapshot_mib, options.scrub_days) == (3600, 1536, 7)
    assert expand_tilde("~no-such-user/d1") == "~no-such-user/d1"
    mount = parse_options(["timeout=2m", "cache_memory=1.5G", "cache_size=1GB", "cache_dir=~/c"], is_root=False)
    assert (mount.timeout, mount.cache_memory, mount.cache_size) == (120, 3 << 29, 10**9)
    assert mount.cache_dir == tmp_path / "home/c"
