"""The Python client against real gateways."""

import errno
import http.server
import io
import multiprocessing
import os
import pickle
import subprocess
import sys
import threading

import fsspec
import pytest

from dwfs.sdk import Client, GatewayError, PreconditionFailed
from tests.gateway.harness import Gateway, self_signed
from tests.harness.ports import free_port
from tests.regions.wires import Wire


@pytest.fixture
def client(site):
    with Client(site.gateway.url, site.alice.token) as client:
        yield client


def test_files_round_trip_and_the_mount_sees_them(client, home_dir):
    data, path = os.urandom(3 << 20), f"/{home_dir.name}/a/b"
    etag = client.write(path, data, parents=True, mode=0o640)
    assert (home_dir / "a/b").read_bytes() == client.read(path) == data
    entry = client.stat(path)
    assert (entry.name, entry.type, entry.size, entry.mode, entry.uid) == ("b", "file", len(data), 0o640, 1000)
    assert entry.etag == etag
    for start, end in ((0, 1), (5, 9), (7, 7), (len(data) - 1, None), (len(data), None), (9, 1 << 40)):
        assert client.read(path, start, end) == data[start:end]
    for body in (io.BytesIO(b"one"), iter([b"o", b"ne"]), bytearray(b"one")):
        client.write(path, body)
        assert client.read(path) == b"one"
    client.copy(path, f"{home_dir.name}/c")
    client.rename(f"{home_dir.name}/c", f"{home_dir.name}/d")
    client.delete(f"{home_dir.name}/a", recursive=True)
    assert [(child.name, child.read_bytes()) for child in home_dir.iterdir()] == [("d", b"one")]


def test_every_legal_name_round_trips_across_pages(client, home_dir):
    names = {"a b+c%41?#&=", "caf\xe9", os.fsdecode(b"\xff\n"), "...", "\\"}
    for name in names:
        client.write(f"{home_dir.name}/{name}", os.fsencode(name))
        assert (home_dir / name).read_bytes() == os.fsencode(name)
    for number in range(1100):
        (home_dir / str(number)).touch()
    assert sorted(entry.name for entry in client.scandir(home_dir.name)) == sorted(names | set(map(str, range(1100))))


def test_errors_are_those_of_local_files(site, client, home_dir):
    path = f"{home_dir.name}/f"
    etag = client.write(path, b"1", mode=0o600)
    for error, call in (
        (FileNotFoundError, lambda: client.read(path + "x")),
        (FileExistsError, lambda: client.write(path, b"2", exclusive=True)),
        (IsADirectoryError, lambda: client.read(home_dir.name)),
        (IsADirectoryError, lambda: client.write(f"{home_dir.name}/new/", b"2")),
        (PermissionError, lambda: Client(site.gateway.url, site.bob.token).read(path)),
        (PermissionError, lambda: Client(site.gateway.url, site.bob.token).write(path, io.BytesIO(bytes(40 << 20)))),
        (PermissionError, lambda: Client(site.gateway.url, "wrong").exists(path)),
        (PreconditionFailed, lambda: client.write(path, b"2", if_match='"other"')),
        (ValueError, lambda: client.delete(f"{home_dir.name}/x/../f")),
        (GatewayError, lambda: Client(site.gateway.s3_url, "token").stat("/")),
    ):
        with pytest.raises(error):
            call()
    with pytest.raises(OSError, match="not empty") as raised:
        Client(site.gateway.url, site.root.token).delete(home_dir.name)
    assert raised.value.errno == errno.ENOTEMPTY
    assert client.read(path, if_match=etag) == b"1"


def test_a_source_that_fails_leaves_the_old_file(client, home_dir):
    def pieces():
        yield bytes(1 << 20)
        raise RuntimeError("source failed")

    client.write(f"{home_dir.name}/f", b"old")
    with pytest.raises(RuntimeError):
        client.write(f"{home_dir.name}/f", pieces())
    assert client.read(f"{home_dir.name}/f") == b"old"


def test_an_unreachable_gateway_is_an_error_and_not_a_missing_file():
    with pytest.raises(ConnectionError, match="refused"):
        Client(f"http://127.0.0.1:{free_port()}", "token").exists("/")


def test_admin_commands_check_roles_and_snapshots_are_read_only(site, client, home_dir):
    path, admin = f"{home_dir.name}/f", Client(site.gateway.url, site.root.token)
    client.write(path, b"before")
    admin.admin("snapshot create", name=home_dir.name)
    client.write(path, b"after")
    assert (client.at_snapshot(home_dir.name).read(path), client.read(path)) == (b"before", b"after")
    with pytest.raises(OSError, match="snapshot cannot be changed"):
        client.at_snapshot(home_dir.name).write(path, b"")
    with pytest.raises(PermissionError):
        client.admin("snapshot rm", name=[home_dir.name], yes=True)
    admin.admin("snapshot rm", name=[home_dir.name], yes=True)


def test_copies_in_other_processes_use_their_own_connections(client, home_dir):
    def check(name):
        for _ in range(50):
            assert client.read(f"{home_dir.name}/{name}") == name.encode()

    for name in "ab":
        client.write(f"{home_dir.name}/{name}", name.encode())
    child = multiprocessing.get_context("fork").Process(target=check, args=("a",))
    child.start()
    check("b")
    child.join()
    assert child.exitcode == 0
    assert pickle.loads(pickle.dumps(client)).read(f"{home_dir.name}/a") == b"a"


def test_the_client_verifies_tls_and_retries_when_rate_limited(site, home_dir, gateways, tmp_path):
    certificate, key = self_signed(tmp_path)
    options = ("--tls-cert", certificate, "--tls-key", key, "--rate-limit", "20")
    gateway = gateways(site.volume.data, *options, ca=certificate)
    with pytest.raises(ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
        Client(gateway.url, site.alice.token).stat("/")
    client, written = Client(gateway.url, site.alice.token, ca_file=str(certificate)), 0
    while not gateway.metric("dwfs_gateway_requests_total", status=429):
        for _ in range(20):
            client.write(f"{home_dir.name}/{written}", b"x", exclusive=True)
            written += 1
    assert len(list(home_dir.iterdir())) == written


def test_the_client_and_the_driver_work_without_libfuse_and_the_daemon(site, home_dir):
    (home_dir / "f").write_text("text")
    program = f"""
import sys
sys.modules.update(dict.fromkeys(["pyfuse3", "dwfs.fuse", "dwd", "trio", "msgspec", "attrs"]))
import fsspec
with fsspec.open("dwfs://{home_dir.name}/f", "r") as file:
    print(file.read(), "libfuse" in open("/proc/self/maps").read())
"""
    environment = os.environ | {"DWFS_ENDPOINT": site.gateway.url, "DWFS_TOKEN": site.alice.token}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == "text False\n"


def test_the_copy_of_a_private_file_is_private(site, client, home_dir):
    client.write(f"{home_dir.name}/f", b"secret", mode=0o600)
    client.copy(f"{home_dir.name}/f", f"{home_dir.name}/rest")
    site.gateway.s3(site.alice).copy_object(Bucket=home_dir.name, Key="s3", CopySource=f"{home_dir.name}/f")
    assert [(home_dir / name).stat().st_mode & 0o777 for name in ("rest", "s3")] == [0o600, 0o600]


@pytest.fixture(scope="module")
def second(site):
    gateway = Gateway(site.volume.data, site.volume.root / "second.log")
    yield gateway
    gateway.stop()


@pytest.fixture
def broken():
    """A server that receives each request and then replies with `status`, or hangs up if that is None."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            server.seen.append(self.command)
            if server.status:
                self.send_error(server.status)

        do_PUT = do_POST = do_GET  # noqa: N815

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.status, server.url = [], None, f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def not_found_count(gateway):
    return gateway.metric("dwfs_gateway_requests_total", status=404)


def test_round_robin_follows_the_weights(site, second):
    options = {"endpoint": f"{site.gateway.url}, {second.url}", "balance": "round_robin", "weights": [3, 1]}
    fs = pickle.loads(pickle.dumps(fsspec.filesystem("dwfs", token=site.alice.token, **options)))
    before = not_found_count(site.gateway), not_found_count(second)
    assert not any(fs.exists("/missing") for _ in range(20))
    assert (not_found_count(site.gateway) - before[0], not_found_count(second) - before[1]) == (15, 5)


def test_operations_of_several_requests_work_across_gateways(site, second, home_dir):
    client, path = Client([site.gateway.url, second.url], site.alice.token, balance="round-robin"), f"{home_dir.name}/f"
    etag = client.write(path, b"")
    for version in range(5):
        etag = client.write(path, b"%d" % version, if_match=etag)
        assert client.read(path, if_match=etag) == client.read(path) == b"%d" % version
    for number in range(1100):
        (home_dir / str(number)).touch()
    assert sorted(entry.name for entry in client.scandir(home_dir.name)) == sorted(
        entry.name for entry in home_dir.iterdir()
    )


def test_least_connections_avoids_a_gateway_with_an_open_download(site, second, home_dir):
    (home_dir / "large").write_bytes(bytes(3 << 20))
    client = Client([site.gateway.url, second.url], site.alice.token, balance="least connections")
    download, before = client.stream(f"{home_dir.name}/large"), not_found_count(second)
    next(download)
    assert not any(client.exists("/missing") for _ in range(12))
    assert not_found_count(second) - before in {0, 12}
    list(download)


def test_the_default_avoids_a_slow_gateway(site, second):
    wire, before = Wire(second.port, 0.1), not_found_count(second)
    try:
        client = Client([f"http://127.0.0.1:{wire.port}", site.gateway.url], site.alice.token)
        assert not any(client.exists("/missing") for _ in range(60))
    finally:
        wire.end()
    assert 1 <= not_found_count(second) - before <= 15  # 30 without a preference; a busy host delays the other too


def test_any_request_moves_on_from_a_gateway_that_is_down(site, home_dir):
    down = [f"http://127.0.0.1:{free_port()}" for _ in range(2)]
    for body in (b"one", io.BytesIO(b"one"), iter([b"o", b"ne"])):
        Client([*down, site.gateway.url], site.alice.token, balance="ordered").write(f"{home_dir.name}/f", body)
        assert (home_dir / "f").read_bytes() == b"one"
        (home_dir / "f").unlink()
    with pytest.raises(ConnectionError, match=f"{down[0]} failed.*{down[1]} failed"):
        Client(down, site.alice.token, balance="ordered").exists("/")


@pytest.mark.parametrize(("status", "error"), [(None, ConnectionError), (503, GatewayError)])
def test_only_reads_are_repeated_after_a_gateway_has_received_them(site, home_dir, broken, status, error):
    def client():
        return Client([broken.url, site.gateway.url], site.root.token, balance="ordered")

    broken.status = status
    assert client().exists(home_dir.name)
    writer = client()
    with pytest.raises(error):
        writer.write(f"{home_dir.name}/f", b"x")
    with pytest.raises(error):
        client().mkdir(f"{home_dir.name}/d")
    assert not list(home_dir.iterdir())
    writer.write(f"{home_dir.name}/f", b"x")
    with pytest.raises(error):
        writer.admin("status")
    assert broken.seen == ["GET", "PUT", "POST", "POST"]


def test_bad_settings_are_refused():
    with pytest.raises(ValueError, match="one of latency"):
        Client("http://127.0.0.1:1", "token", balance="fastest")
    with pytest.raises(ValueError, match="needs one weight"):
        Client("http://127.0.0.1:1", "token", weights=[1, 2])
