"""`dwd key generate`, and the warnings about a root key."""

import base64
import json
import random

import pytest

from dwd.cli.main import REFUSED, main
from dwd.codec.wrapped_key import key_id, parse_root_key, resembles_passphrase
from dwd.system.host.key_source import KeySource


def test_a_generated_key_is_private_and_never_replaced(tmp_path, capsys):
    path = tmp_path / "new" / "root.key"
    assert main(["key", "generate", str(path), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert path.stat().st_mode & 0o777 == 0o600
    assert main(["key", "generate", str(path)]) == REFUSED
    assert "`dwd key generate --help`" in capsys.readouterr().err
    assert key_id(KeySource(str(path)).read()) == report["key_id"]
    assert KeySource(str(path)).warnings() == []


@pytest.mark.parametrize(
    "text",
    [
        "correct horse battery staple 12\n",
        "Grüße aus Köln, mein Schatz!!",
        "The quick brown fox jumps over the lazy dog once more",
        "thequickbrownfoxjumpsoverthelazydogoncemore",
        "deadbeef" * 8,
        b"correct horse battery staple 123".hex(),
    ],
)
def test_a_passphrase_is_recognized(text):
    assert resembles_passphrase(text.encode(), parse_root_key(text.encode(), "it"))


def test_random_keys_are_not_taken_for_passphrases():
    for seed in range(2000):
        secret = random.Random(seed).randbytes(32)
        for raw in (secret, secret.hex(" ").encode(), base64.encodebytes(secret), base64.b64encode(secret)[:-1]):
            assert not resembles_passphrase(raw, parse_root_key(raw, "it"))


def test_init_warns_about_the_output_of_a_key_command(tmp_path, capsys):
    key = "--key-command=echo correct horse battery staple 12"
    assert main(["init", f"--data={tmp_path}", "--name=a", "--listen=127.0.0.1:7420", key]) == 0
    warning = capsys.readouterr().err
    assert "looks like a passphrase" in warning
    assert "horse" not in warning
