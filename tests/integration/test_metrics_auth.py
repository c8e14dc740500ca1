"""Metrics on a non-loopback address require a token or mutual TLS."""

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
from tests.harness.time_limits import HANG_S
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until

_TOKEN = "t0ken-of-forty-characters-that-nobody-knows"
_REPO_ROOT = Path(__file__).parents[2]


def write_config(data: Path, *lines: str) -> int:
    """Configure a data directory to serve metrics on all interfaces, and return the port."""
    port = free_port()
    data.mkdir(exist_ok=True)
    (data.parent / "metrics.token").write_text(_TOKEN)
    (data.parent / "metrics.token").chmod(0o600)
    (data / "dwd.toml").write_text("\n".join((f'metrics_listen = "0.0.0.0:{port}"', *lines)))
    return port


def test_public_listener_without_token_or_tls_is_refused(tmp_path: Path) -> None:
    """The daemon refuses before it creates anything, and the message names both settings."""
    write_config(tmp_path / "data")
    for command in (("serve", "--json"), ("config", "check", "--json")):
        error = dwd(*command, "--data", tmp_path / "data").error
        assert error["code"] == "bad-config"
        assert "metrics_token_file" in str(error["message"])
        assert "metrics_tls" in str(error["message"])
    assert not (tmp_path / "data" / "wal").exists()


def test_metrics_require_the_bearer_token(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """A missing or wrong token gets status 401. The liveness endpoint needs no token."""
    port = write_config(tmp_path / "data", 'metrics_token_file = "../metrics.token"')
    daemon = make_daemon("--bricks", "1", data=tmp_path / "data").start()
    wait_until(lambda: json.loads(dwd("status", "--data", daemon.data, "--json").out)["metrics"])
    assert _status(port, "/metrics", None) == 401
    assert _status(port, "/metrics", _TOKEN[:-1]) == 401
    assert _status(port, "/metrics", _TOKEN) == 200
    assert _status(port, "/healthz", None) == 200
    assert _status(port, "/ui/", _TOKEN) == 404


def _status(port: int, path: str, token: str | None) -> int:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}")
    if token is not None:
        request.add_header("Authorization", f"Bearer {token}")
    try:
        with urllib.request.urlopen(request, timeout=HANG_S) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


@pytest.mark.long
def test_metrics_tls_without_node_certificates_serves_no_metrics(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """The daemon keeps running, does not fall back to plaintext, reports a health code and issues no certificate."""
    port = write_config(tmp_path / "data", "metrics_tls = true")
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
    """A cluster node that serves metrics over TLS."""
    data = tmp_path / "data"
    made = dwd("init", "--data", data, "--name", "a", "--listen", f"127.0.0.1:{free_port()}", "--brick", tmp_path / "b")
    assert made.code == 0, made
    write_config(data, "metrics_tls = true")
    return make_daemon(data=data).start()


def test_mutual_tls_admits_only_metrics_certificates(node: Daemon, tmp_path: Path) -> None:
    """Clients with no certificate, a node certificate or one from another cluster are rejected."""
    wait_until(lambda: json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"])
    address = json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"]
    assert address.startswith("https://0.0.0.0:")
    port = int(address.rpartition(":")[2].partition("/")[0])
    keys = tmp_path / "keys"
    written = json.loads(dwd("metrics", "certificate", keys, "--data", node.data, "--json").out)
    assert written["files"] == [str(keys / name) for name in ("ca.pem", "metrics.pem", "metrics.key")]
    assert (keys / "metrics.key").stat().st_mode & 0o777 == 0o600
    authorized = ssl.create_default_context(cafile=str(keys / "ca.pem"))  # verifies the host name, as Prometheus does
    anonymous = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    authorized.load_cert_chain(keys / "metrics.pem", keys / "metrics.key")
    assert b"dwfs_build_info" in _get_over_tls(port, authorized, "/metrics")
    assert b"alive" in _get_over_tls(port, authorized, "/healthz")
    cluster = node.data / "cluster"
    as_node = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    as_node.load_cert_chain(cluster / "node.pem", cluster / "node.key")
    foreign = ssl.create_default_context(cafile=str(keys / "ca.pem"))
    foreign.load_cert_chain(*_foreign_certificate(tmp_path))
    for context in (anonymous, as_node, foreign):
        assert b"dwfs_build_info" not in _get_over_tls(port, context, "/metrics")
    with socket.create_connection(("127.0.0.1", port), timeout=10) as plain:
        plain.sendall(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"dwfs" not in plain.recv(1000)
    assert b"dwfs_build_info" in _get_over_tls(port, authorized, "/metrics")
    assert "Traceback" not in node.log()


@pytest.mark.long
def test_ca_rotation_replaces_metrics_certificates_without_a_restart(node: Daemon, tmp_path: Path) -> None:
    wait_until(lambda: json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"])
    address = json.loads(dwd("status", "--data", node.data, "--json").out)["metrics"]
    port = int(address.rpartition(":")[2].partition("/")[0])
    old, new = tmp_path / "old", tmp_path / "new"
    for command in (("metrics", "certificate", old), ("ca", "rotate", "--yes"), ("metrics", "certificate", new)):
        assert dwd(*command, "--data", node.data).code == 0
    for keys in (old, new):
        context = ssl.create_default_context(cafile=str(new / "ca.pem"))
        context.load_cert_chain(keys / "metrics.pem", keys / "metrics.key")
        assert (b"dwfs_build_info" in _get_over_tls(port, context, "/metrics")) == (keys is new)


def _get_over_tls(port: int, context: ssl.SSLContext, path: str) -> bytes:
    """Return the raw response, or empty bytes if the connection is rejected."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname="dwfs-metrics") as secured,
        ):
            secured.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            return b"".join(iter(lambda: secured.recv(1 << 16), b""))
    except OSError:  # includes SSLError
        return b""


def _foreign_certificate(tmp_path: Path) -> tuple[Path, Path]:
    other = tmp_path / "other"
    names = ("--name", "x", "--listen", f"127.0.0.1:{free_port()}", "--brick", tmp_path / "c")
    assert dwd("init", "--data", other, *names).code == 0
    assert dwd("metrics", "certificate", tmp_path / "theirs", "--data", other).code == 0
    return tmp_path / "theirs" / "metrics.pem", tmp_path / "theirs" / "metrics.key"


@pytest.mark.long
def test_a_metrics_certificate_is_rejected_on_the_peer_port(node: Daemon, tmp_path: Path) -> None:
    assert dwd("metrics", "certificate", tmp_path / "keys", "--data", node.data).code == 0
    context = ssl.create_default_context(cafile=str(tmp_path / "keys" / "ca.pem"))
    context.check_hostname = False
    context.load_cert_chain(tmp_path / "keys" / "metrics.pem", tmp_path / "keys" / "metrics.key")
    address = json.loads(dwd("node", "ls", "--data", node.data, "--json").out)["nodes"][0]["address"]
    port = int(address.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port), timeout=10) as plain, context.wrap_socket(plain) as secured:
        assert b"not-trusted" in secured.recv(1 << 16)


@pytest.mark.long
def test_documented_prometheus_config_is_valid(node: Daemon, tmp_path: Path) -> None:
    """Promtool accepts the configuration in docs/guides/monitoring.md with the files that `dwd metrics` writes."""
    manual = (_REPO_ROOT / "docs" / "guides" / "monitoring.md").read_text()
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
