"""Figures beyond the loopback: with a token or mutual TLS, and not otherwise; as a real Prometheus would be told."""

import json
import re
import shutil
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.harness.ports import free_port
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until

_TOKEN = "t0ken-of-forty-characters-that-nobody-knows"
_TOP = Path(__file__).parents[2]


def configured(data: Path, *lines: str) -> int:
    """A data folder whose daemon will listen for everybody; the port."""
    port = free_port()
    data.mkdir(exist_ok=True)
    (data.parent / "metrics.token").write_text(_TOKEN)
    (data.parent / "metrics.token").chmod(0o600)
    (data / "dwd.toml").write_text("\n".join((f'metrics_listen = "0.0.0.0:{port}"', *lines)))
    return port


def test_neither_token_nor_tls_is_refused(tmp_path: Path) -> None:
    """Before anything is made, and the text says what would do."""
    configured(tmp_path / "data")
    for command in (("serve", "--json"), ("config", "check", "--json")):
        error = dwd(*command, "--data", tmp_path / "data").error
        assert error["code"] == "bad-config"
        assert "metrics_token_file" in str(error["message"])
        assert "metrics_tls" in str(error["message"])
    assert not (tmp_path / "data" / "wal").exists()


def test_with_a_token(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """Who has it reads the figures; who has not, or another, is told what is wanted; whether it lives is no secret."""
    port = configured(tmp_path / "data", 'metrics_token_file = "../metrics.token"')
    daemon = make_daemon("--bricks", "1", data=tmp_path / "data").start()
    wait_until(lambda: json.loads(dwd("status", "--data", daemon.data, "--json").out)["metrics"])
    assert _status(port, "/metrics", None) == 401
    assert _status(port, "/metrics", _TOKEN[:-1]) == 401
    assert _status(port, "/metrics", _TOKEN) == 200
    assert _status(port, "/healthz", None) == 200
    assert _status(port, "/ui/", _TOKEN) == 404


def _status(port: int, path: str, token: str | None) -> int:
    asked = urllib.request.Request(f"http://127.0.0.1:{port}{path}")
    if token is not None:
        asked.add_header("Authorization", f"Bearer {token}")
    try:
        with urllib.request.urlopen(asked, timeout=10) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code


def test_tls_on_a_node_that_has_no_certificates(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """Files are served; no page is, not even without TLS, and health says so; nor is a certificate written."""
    port = configured(tmp_path / "data", "metrics_tls = true")
    daemon = make_daemon("--bricks", "1", data=tmp_path / "data").start()
    wait_until(lambda: "cannot serve metrics" in daemon.log())
    assert "is not a cluster node" in daemon.log()
    assert "DWFS_METRICS_UNSERVED" in dwd("health", "--data", daemon.data).out
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    refused = dwd("metrics", "certificate", tmp_path / "keys", "--data", daemon.data, "--json")
    assert refused.error["code"] == "bad-config"
    assert not (tmp_path / "keys").exists()


@pytest.fixture
def node(make_daemon: MakeDaemon, tmp_path: Path) -> Daemon:
    """A node of a cluster that serves figures over TLS."""
    data = tmp_path / "data"
    made = dwd("init", "--data", data, "--name", "a", "--listen", f"127.0.0.1:{free_port()}", "--brick", tmp_path / "b")
    assert made.code == 0, made
    configured(data, "metrics_tls = true")
    return make_daemon(data=data).start()


def test_mutual_tls(node: Daemon, tmp_path: Path) -> None:
    """Who shows a certificate for figures reads them, under the node's own name; nobody else gets as far as a page."""
    wait_until(lambda: json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"])
    address = json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"]
    assert address.startswith("https://0.0.0.0:")
    port = int(address.rpartition(":")[2].partition("/")[0])
    keys = tmp_path / "keys"
    written = json.loads(dwd("metrics", "certificate", keys, "--data", node.data, "--json").out)
    assert written["files"] == [str(keys / name) for name in ("ca.pem", "metrics.pem", "metrics.key")]
    assert (keys / "metrics.key").stat().st_mode & 0o777 == 0o600
    ours = ssl.create_default_context(cafile=str(keys / "ca.pem"))  # which checks the name, as Prometheus does
    nobody = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    ours.load_cert_chain(keys / "metrics.pem", keys / "metrics.key")
    assert b"dwfs_build_info" in _over_tls(port, ours, "/metrics")
    assert b"alive" in _over_tls(port, ours, "/healthz")
    cluster = node.data / "cluster"
    a_node = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    a_node.load_cert_chain(cluster / "node.pem", cluster / "node.key")
    stranger = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    stranger.load_cert_chain(*_of_another_cluster(tmp_path))
    for context in (nobody, a_node, stranger):
        assert b"dwfs_build_info" not in _over_tls(port, context, "/metrics")
    with socket.create_connection(("127.0.0.1", port), timeout=10) as plain:
        plain.sendall(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"dwfs" not in plain.recv(1000)
    assert b"dwfs_build_info" in _over_tls(port, ours, "/metrics")
    assert "Traceback" not in node.log()


def test_a_new_authority(node: Daemon, tmp_path: Path) -> None:
    """Without a restart its certificates read, and those of the old one do not."""
    wait_until(lambda: json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"])
    address = json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"]
    port = int(address.rpartition(":")[2].partition("/")[0])
    old, new = tmp_path / "old", tmp_path / "new"
    for command in (("metrics", "certificate", old), ("ca", "rotate", "--yes"), ("metrics", "certificate", new)):
        assert dwd(*command, "--data", node.data).code == 0
    for keys in (old, new):
        context = ssl.create_default_context(cafile=str(new / "ca.pem"))
        context.load_cert_chain(keys / "metrics.pem", keys / "metrics.key")
        assert (b"dwfs_build_info" in _over_tls(port, context, "/metrics")) == (keys is new)


def _over_tls(port: int, context: ssl.SSLContext, path: str) -> bytes:
    """What comes back; nothing where the connection is ended."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname="dwfs-metrics") as secured,
        ):
            secured.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            return b"".join(iter(lambda: secured.recv(1 << 16), b""))
    except OSError:  # an SSLError is one
        return b""


def _of_another_cluster(tmp_path: Path) -> tuple[Path, Path]:
    other = tmp_path / "other"
    names = ("--name", "x", "--listen", f"127.0.0.1:{free_port()}", "--brick", tmp_path / "c")
    assert dwd("init", "--data", other, *names).code == 0
    assert dwd("metrics", "certificate", tmp_path / "theirs", "--data", other).code == 0
    return tmp_path / "theirs" / "metrics.pem", tmp_path / "theirs" / "metrics.key"


def test_a_reader_is_no_node(node: Daemon, tmp_path: Path) -> None:
    """The certificate for figures opens nothing at the port of the nodes."""
    assert dwd("metrics", "certificate", tmp_path / "keys", "--data", node.data).code == 0
    context = ssl.create_default_context(cafile=str(tmp_path / "keys" / "ca.pem"))
    context.check_hostname = False
    context.load_cert_chain(tmp_path / "keys" / "metrics.pem", tmp_path / "keys" / "metrics.key")
    address = json.loads(dwd("node", "ls", "--data", node.data, "--json").out)["nodes"][0]["address"]
    port = int(address.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port), timeout=10) as plain, context.wrap_socket(plain) as secured:
        assert b"not-trusted" in secured.recv(1 << 16)


def test_what_the_manual_tells_prometheus(node: Daemon, tmp_path: Path) -> None:
    """Promtool takes the configuration of docs/guides/monitoring.md, with the files that our commands write."""
    manual = (_TOP / "docs" / "guides" / "monitoring.md").read_text()
    (config,) = [block for block in re.findall(r"```yaml\n(.*?)```", manual, re.DOTALL) if "tls_config" in block]
    keys = tmp_path / "keys"
    assert dwd("metrics", "certificate", keys, "--data", node.data).code == 0
    assert dwd("metrics", "write", tmp_path).code == 0
    (keys / "token").write_text(_TOKEN)
    (tmp_path / "prometheus.yml").write_text(config.replace("/etc/prometheus/dwfs", str(keys)))
    promtool = shutil.which("promtool")
    assert promtool is not None, "scripts/setup --tests installs it"
    command = [promtool, "check", "config", str(tmp_path / "prometheus.yml")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "SUCCESS" in done.stdout
