"""`dwd debug bundle` of real nodes: complete, quick whatever the daemon does, and without what must not leave."""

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
_FOLDER, _NODE, _RACK, _DIRECTORY = "zanzibar", "quagga", "kamchatka", "holiday in bali"
_HANGS_S_MAX = 15.0
_LOG = f"""\
2026-11-24 03:08:40,123 WARNING cannot open /srv/xanadu/My Pictures/cat.jpg: {_NODE} 192.168.77.5 said Bearer {_TOKEN}
2026-11-24 03:08:40,123 WARNING cannot convert /{_DIRECTORY}/x: it is away
{{"time":"2026-11-24T03:08:40.123+00:00","event":"%s","message":"xerxes from 192.168.77.5:7420, token {_TOKEN}"}}
"""
_NAMES = (_FOLDER, _NODE, _RACK, "bali", "xanadu", "Pictures", "cat.jpg", "192.168.77.5", "127.0.0.1", "xerxes")


@pytest.fixture
def node(make_daemon: MakeDaemon, tmp_path: Path) -> Daemon:
    """A node of a cluster with names of all kinds, and secrets of all kinds."""
    data = tmp_path / _FOLDER
    made = dwd("init", "--data", data, "--name", _NODE, "--listen", f"127.0.0.1:{free_port()}",
               "--rack", _RACK, "--brick", tmp_path / "b0", "--brick", tmp_path / "b1")  # fmt: skip
    assert made.code == 0, made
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
    """The files of a new one, by name; what is in them belongs to the bundle's own folder, and is its owner's alone."""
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
        folder, _, name = member.name.partition("/")
        assert folder == "dwd-bundle"
        content = tar.extractfile(member)
        assert content is not None
        yield name, content.read().decode()


def secrets_of(daemon: Daemon) -> list[str]:
    """What must be in no bundle."""
    keys = [path.read_text().splitlines() for path in (daemon.data / "cluster").glob("*.key")]
    assert len(keys) == 2
    return [_TOKEN, "dwj1", "dwr1", *(line for lines in keys for line in lines if not line.startswith("-----"))]


def test_it_is_complete_and_redacted(node: Daemon) -> None:
    """Every kind of fact is there; no secret and no name is, in no file; what belongs together can be seen to."""
    files = bundle(node, "--redact")
    verbs = {"status", "statistics", "health-detail", "metrics-show", "node-ls", "brick-ls", "top", "version"}
    assert {f"daemon/{verb}.json" for verb in verbs} <= set(files)
    facts = ("settings", "identity", "cluster", "folder", "machine", "mounts", "process", "devices/0", "devices/2")
    assert {f"{name}.json" for name in facts} <= set(files)
    text = "\n".join([*files, *files.values()])
    names = (*_NAMES, *node.data.parent.parts[1:])
    assert [one for one in (*secrets_of(node), *names) if one in text and len(one) > 3] == []
    status, devices = json.loads(files["daemon/status.json"]), json.loads(files["devices/1.json"])
    assert status["bricks"][0]["path"] == devices["path"]
    assert status["bricks"][0]["path"].rpartition("/")[0] == json.loads(files["folder.json"])["data"].rpartition("/")[0]
    named = json.loads(files["daemon/node-ls.json"])["nodes"][0]["name"]
    assert named == json.loads(files["cluster.json"])["settings"]["name"]
    assert f": {named} address-" in files["logs/dwd.log"]
    assert "2026-11-24 03:08:40,123 WARNING cannot open /name-" in files["logs/dwd.log"]
    assert json.loads(files["daemon/version.json"])["version"] == json.loads(files["bundle.json"])["version"]
    text = "\n".join(bundle(node).values())  # not redacted: whoever packs may want to read it himself
    assert [one for one in secrets_of(node) if one in text] == []
    assert [one for one in _NAMES if one not in text] == []


@pytest.mark.slow
def test_a_daemon_that_hangs_and_dies(node: Daemon) -> None:
    """What disk and kernel know is there, within a bound; what is damaged is packed, too; what is missing is named."""
    os.kill(node.running.pid, signal.SIGSTOP)
    try:
        begun = time.monotonic()
        files = bundle(node, "--redact")
        assert time.monotonic() - begun < _HANGS_S_MAX
    finally:
        os.kill(node.running.pid, signal.SIGCONT)
    assert "T (stopped)" in json.loads(files["process.json"])["status"]["State"]
    assert not [name for name in files if name.startswith("daemon/")]
    missing = json.loads(files["bundle.json"])["missing"]
    assert any("status" in one and "did not respond within 5 s" in one for one in missing), missing
    assert json.loads(files["identity.json"])["node"] == 1

    node.kill()
    files = bundle(node, "--redact")
    assert any("not running" in one for one in json.loads(files["bundle.json"])["missing"])
    assert json.loads(files["cluster.json"])["certificate"]["node"] == 1
    (node.data / "dwd.toml").write_text(f'{_RACK} = "xanadu"\n')
    (node.data / "identity").write_bytes(b"damaged")
    files = bundle(node, "--redact")
    assert "unknown field" in json.loads(files["settings.json"])["problem"]
    assert json.loads(files["identity.json"])["problem"]
    text = "\n".join(files.values())
    assert [one for one in (*secrets_of(node)[1:], *_NAMES) if one in text] == []


def test_where_no_secret_can_be_read_no_log_is_packed(tmp_path: Path) -> None:
    """A key that cannot be read cannot be recognised in a log."""
    daemon = Daemon(tmp_path / "data")
    (daemon.data / "cluster" / "node.key").mkdir(parents=True)
    (daemon.data / "dwd.log").write_text(_LOG)
    files = bundle(daemon)
    assert not [name for name in files if name.startswith("logs/")]
    assert any(one.startswith("logs: omitted") for one in json.loads(files["bundle.json"])["missing"])


def test_refusals(tmp_path: Path) -> None:
    """A file that is there stays as it is; a place that cannot be written is named; no folder is no reason to fail."""
    there = tmp_path / "there"
    there.write_text("mine")
    assert dwd("debug", "bundle", "--data", tmp_path, "--output", there, "--json").error["code"] == "bad-config"
    assert there.read_text() == "mine"
    away = tmp_path / "no" / "where"
    assert dwd("debug", "bundle", "--data", tmp_path, "--output", away, "--json").error["code"] == "store-failed"
    report = json.loads(dwd("debug", "bundle", "--data", away, "--output", tmp_path / "b", "--json").out)
    assert "folder: the data directory does not exist" in report["missing"]
    assert "machine.json" in report["files"]
