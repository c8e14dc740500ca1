"""`dwd debug bundle` on real nodes is complete, is quick in any daemon state, and contains no secrets."""

import json
import os
import signal
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwd.model.ids import ROOT
from tests.harness.ports import free_port
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until

_TOKEN = "Tr0ub4dor-and-3-more-words-of-it-xyz"
_DATA_DIR, _NODE, _RACK, _DIRECTORY = "zanzibar", "quagga", "kamchatka", "holiday in bali"
_HANGS_S_MAX = 15.0
_LOG = f"""\
2026-11-24 03:08:40,123 WARNING cannot open /srv/xanadu/My Pictures/cat.jpg: {_NODE} 192.168.77.5 said Bearer {_TOKEN}
2026-11-24 03:08:40,123 WARNING cannot convert /{_DIRECTORY}/x: it is away
{{"time":"2026-11-24T03:08:40.123+00:00","event":"%s","message":"xerxes from 192.168.77.5:7420, token {_TOKEN}"}}
"""
_NAMES = (_DATA_DIR, _NODE, _RACK, "bali", "xanadu", "Pictures", "cat.jpg", "192.168.77.5", "127.0.0.1", "xerxes")


@pytest.fixture
def node(make_daemon: MakeDaemon, tmp_path: Path) -> Daemon:
    """A cluster node with every kind of name and secret."""
    data = tmp_path / _DATA_DIR
    result = dwd("init", "--data", data, "--name", _NODE, "--listen", f"127.0.0.1:{free_port()}",
               "--rack", _RACK, "--brick", tmp_path / "b0", "--brick", tmp_path / "b1")  # fmt: skip
    assert result.code == 0, result
    (data / "metrics.token").write_text(_TOKEN)
    (data / "metrics.token").chmod(0o600)
    (data / "dwd.toml").write_text('metrics_token_file = "metrics.token"\n')
    daemon = make_daemon(data=data).start()
    wait_until(lambda: dwd("status", "--data", data).code == 0)
    client = daemon.client()
    client.make(_DIRECTORY.encode(), ROOT)
    token = dwd("token", "create", "--data", data)
    (data / "dwd.log").write_text(f"{_LOG}the token was {token.out}, a region's {token.out.replace('dwj1', 'dwr1')}")
    assert dwd("protect", f"/{_DIRECTORY}", "Replica2", "--data", data).code == 0
    return daemon


def bundle(daemon: Daemon, *options: str) -> dict[str, str]:
    """Create a bundle, check its mode and its top-level directory, and return its files by name."""
    output = daemon.data.parent / f"bundle{len(list(daemon.data.parent.glob('bundle*')))}.tar.gz"
    done = dwd("debug", "bundle", "--data", daemon.data, "--output", output, "--json", *options)
    assert done.code == 0, done
    assert output.stat().st_mode & 0o777 == 0o600
    with tarfile.open(output) as tar:
        files = dict(_members(tar))
    assert set(json.loads(done.out)["files"]) == set(files)
    return files


def _members(tar: tarfile.TarFile) -> Iterator[tuple[str, str]]:
    for member in tar:
        directory, _, name = member.name.partition("/")
        assert directory == "dwd-bundle"
        content = tar.extractfile(member)
        assert content is not None
        yield name, content.read().decode()


def secrets_of(daemon: Daemon) -> list[str]:
    """Return the secrets that no bundle may contain."""
    keys = [path.read_text().splitlines() for path in (daemon.data / "cluster").glob("*.key")]
    assert len(keys) == 2
    return [_TOKEN, "dwj1", "dwr1", *(line for lines in keys for line in lines if not line.startswith("-----"))]


def test_a_bundle_is_complete_and_redacted(node: Daemon) -> None:
    """No file contains a secret or a name, and each name gets the same placeholder everywhere."""
    files = bundle(node, "--redact")
    commands = {"status", "statistics", "health-detail", "metrics-show", "node-ls", "brick-ls", "top", "version"}
    assert {f"daemon/{command}.json" for command in commands} <= set(files)
    sections = ("settings", "identity", "cluster", "folder", "machine", "mounts", "process", "devices/0", "devices/2")
    assert {f"{name}.json" for name in sections} <= set(files)
    text = "\n".join([*files, *files.values()])
    names = (*_NAMES, *node.data.parent.parts[1:])
    assert [value for value in (*secrets_of(node), *names) if value in text and len(value) > 3] == []
    status, devices = json.loads(files["daemon/status.json"]), json.loads(files["devices/1.json"])
    assert status["bricks"][0]["path"] == devices["path"]
    assert status["bricks"][0]["path"].rpartition("/")[0] == json.loads(files["folder.json"])["data"].rpartition("/")[0]
    named = json.loads(files["daemon/node-ls.json"])["nodes"][0]["name"]
    assert named == json.loads(files["cluster.json"])["settings"]["name"]
    assert f": {named} address-" in files["logs/dwd.log"]
    assert "2026-11-24 03:08:40,123 WARNING cannot open /name-" in files["logs/dwd.log"]
    assert json.loads(files["daemon/version.json"])["version"] == json.loads(files["bundle.json"])["version"]
    text = "\n".join(bundle(node).values())  # without --redact, names are kept but secrets are not
    assert [secret for secret in secrets_of(node) if secret in text] == []
    assert [name for name in _NAMES if name not in text] == []


@pytest.mark.slow
@pytest.mark.long
def test_a_bundle_is_created_when_the_daemon_hangs_or_is_dead(node: Daemon) -> None:
    """Disk and kernel state are collected within a timeout. Damaged and missing parts are reported."""
    os.kill(node.running.pid, signal.SIGSTOP)
    try:
        started = time.monotonic()
        files = bundle(node, "--redact")
        assert time.monotonic() - started < _HANGS_S_MAX
    finally:
        os.kill(node.running.pid, signal.SIGCONT)
    assert "T (stopped)" in json.loads(files["process.json"])["status"]["State"]
    assert not [name for name in files if name.startswith("daemon/")]
    missing = json.loads(files["bundle.json"])["missing"]
    assert any("status" in reason and "did not respond within 5 s" in reason for reason in missing), missing
    assert json.loads(files["identity.json"])["node"] == 1

    node.kill()
    files = bundle(node, "--redact")
    assert any("not running" in reason for reason in json.loads(files["bundle.json"])["missing"])
    assert json.loads(files["cluster.json"])["certificate"]["node"] == 1
    (node.data / "dwd.toml").write_text(f'{_RACK} = "xanadu"\n')
    (node.data / "identity").write_bytes(b"damaged")
    files = bundle(node, "--redact")
    assert "unknown field" in json.loads(files["settings.json"])["problem"]
    assert json.loads(files["identity.json"])["problem"]
    text = "\n".join(files.values())
    assert [value for value in (*secrets_of(node)[1:], *_NAMES) if value in text] == []


def test_logs_are_omitted_if_a_secret_cannot_be_read(tmp_path: Path) -> None:
    """An unreadable key cannot be recognized and redacted in a log."""
    daemon = Daemon(tmp_path / "data")
    (daemon.data / "cluster" / "node.key").mkdir(parents=True)
    (daemon.data / "dwd.log").write_text(_LOG)
    files = bundle(daemon)
    assert not [name for name in files if name.startswith("logs/")]
    assert any(reason.startswith("logs: omitted") for reason in json.loads(files["bundle.json"])["missing"])


def test_a_bad_output_path_is_refused_but_a_missing_data_directory_is_not(tmp_path: Path) -> None:
    """An existing output file is left unchanged."""
    existing = tmp_path / "there"
    existing.write_text("mine")
    assert dwd("debug", "bundle", "--data", tmp_path, "--output", existing, "--json").error["code"] == "bad-config"
    assert existing.read_text() == "mine"
    missing_path = tmp_path / "no" / "where"
    assert (
        dwd("debug", "bundle", "--data", tmp_path, "--output", missing_path, "--json").error["code"] == "store-failed"
    )
    report = json.loads(dwd("debug", "bundle", "--data", missing_path, "--output", tmp_path / "b", "--json").out)
    assert "folder: the data directory does not exist" in report["missing"]
    assert "machine.json" in report["files"]
