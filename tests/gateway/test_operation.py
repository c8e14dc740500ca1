"""Starting, replacing and overloading gateways, and failures of the gateway or the daemon."""

import os
import random
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import clusters, three_nodes  # noqa: F401  fixtures
from tests.gateway.harness import add_user, self_signed, url_of
from tests.harness.ports import free_port
from tests.harness.versions import create_baseline_volume
from tests.mount.volume import dwfs, wait_until
from tests.regions.sites import admit_offline_region

pytestmark = [pytest.mark.mount, pytest.mark.slow]
MIB = 1 << 20


def raw_exchange(gateway, data, pause_s=0.0):
    """Send bytes, and return everything that arrives until the gateway closes the connection."""
    with socket.create_connection(("127.0.0.1", gateway.port), timeout=20) as connection:
        connection.sendall(data)
        time.sleep(pause_s)
        with connection.makefile("rb") as received:
            return received.read()


def head(user, method, url, *lines):
    return "\r\n".join(
        [f"{method} {url} HTTP/1.1", "Host: x", f"Authorization: Bearer {user.token}", *lines, "\r\n"]
    ).encode()


def test_invalid_settings_are_refused_before_a_volume_is_created(tmp_path):
    certificate, _ = self_signed(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other:
        cases = {
            "TLS is required": ("--s3-listen", f"0.0.0.0:{free_port()}"),
            "Address already in use": ("--listen", f"127.0.0.1:{other.getsockname()[1]}"),
            "matching, unencrypted pair": ("--listen", f"127.0.0.1:{free_port()}", "--tls-cert", certificate),
            "give a scheme and a host": ("--cors-origin", "example.com"),
            "FIPS mode": ("--require-fips",),
        }
        for message, options in cases.items():
            done = dwfs("gateway", "--data", tmp_path / "data", *options, check=False)
            assert (done.returncode, message in done.stderr) == (3, True), done.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.long
def test_a_volume_of_an_earlier_version_must_be_finalized_first(volumes):
    volume = volumes()
    create_baseline_volume(volume.data)
    done = dwfs("gateway", "--data", volume.data, "--listen", f"127.0.0.1:{free_port()}", check=False)
    assert (done.returncode, "dwd upgrade finalize" in done.stderr) == (3, True), done.stderr


@pytest.mark.long
def test_one_gateway_replaces_another_without_a_failed_request(site, home_dir, gateways):
    old, stop = gateways(site.volume.data), threading.Event()
    s3 = old.s3(site.alice)

    def load(number):
        count, connection = 0, old.connect()
        while not stop.is_set():
            count += 1
            if number == 0:
                s3.put_object(Bucket=home_dir.name, Key="s3", Body=b"%d" % count)
                continue
            if number == 1:
                connection.close()  # a new connection for each request
            headers = {"Authorization": f"Bearer {site.alice.token}"}
            connection.request("PUT", url_of(f"{home_dir.name}/{number}"), b"%d" % count, headers)
            with connection.getresponse() as response:
                assert (response.status in {201, 204}, response.read()) == (True, b"")
        connection.close()
        return count

    with ThreadPoolExecutor(3) as pool, socket.create_connection(("127.0.0.1", old.port), timeout=30) as slow:
        slow.sendall(head(site.alice, "PUT", url_of(f"{home_dir.name}/slow"), "Content-Length: 8") + b"half")
        loads = [pool.submit(load, number) for number in range(3)]
        try:
            new = gateways(site.volume.data, ports=old.ports)
            old.process.send_signal(signal.SIGTERM)
            time.sleep(1.5)
            slow.sendall(b"done")
            assert slow.recv(1000).startswith(b"HTTP/1.1 201")
            assert old.process.wait(20) == 0
            time.sleep(0.3)
        finally:
            stop.set()
        counts = [future.result() for future in loads]
    assert [int((home_dir / name).read_bytes()) for name in ("s3", "1", "2")] == counts
    assert (home_dir / "slow").read_bytes() == b"halfdone"
    assert new.metric("dwfs_gateway_requests_total", method="PUT") > 0


@pytest.mark.long
def test_slow_oversized_malformed_and_excess_requests_are_refused(site, home_dir, gateways):
    options = ("--client-timeout", "1s", "--max-upload", "1 MiB", "--rate-limit", "5")
    gateway, url = gateways(site.volume.data, *options), url_of(f"{home_dir.name}/file")
    (home_dir / "large").write_bytes(bytes(40 * MIB))
    requests = {
        "slow head": b"GET /healthz HTTP/1.1\r\nHost:",
        "slow body": head(site.alice, "PUT", url, "Content-Length: 100") + b"x",
        "large": head(site.alice, "PUT", url, f"Content-Length: {2 * MIB}", "Expect: 100-continue"),
        "large chunks": head(site.alice, "PUT", url, "Transfer-Encoding: chunked") + b"200000\r\n" + bytes(2 * MIB),
        "smuggled": head(site.alice, "PUT", url, "Content-Length: 5", "Transfer-Encoding: chunked") + b"0\r\n\r\n",
        "large head": head(site.alice, "GET", url, *["X: " + "x" * 1000] * 100)[:-4],
        "large complete head": head(site.alice, "GET", "/healthz", "X: " + "x" * (64 << 10)),
        "bad chunk": head(site.alice, "PUT", url, "Transfer-Encoding: chunked") + b"1\r\nx\r\nzz\r\n",
        "lowercase method": head(site.alice, "head", url, "Connection: close"),
        "not http": b"\x16\x03\x01\r\n\r\n",
    }
    with ThreadPoolExecutor(10) as pool:
        unread = pool.submit(raw_exchange, gateway, head(site.alice, "GET", url_of(f"{home_dir.name}/large")), 3)
        replies = dict(
            zip(requests, pool.map(lambda data: raw_exchange(gateway, data), requests.values()), strict=True)
        )
    assert {name: reply[9:12].decode() for name, reply in replies.items()} == {
        "slow head": "",
        "slow body": "408",
        "large": "413",
        "large chunks": "413",
        "smuggled": "400",
        "large head": "431",
        "large complete head": "431",
        "bad chunk": "400",
        "lowercase method": "405",
        "not http": "400",
    }
    assert 0 < len(unread.result()) < 40 * MIB
    assert gateway.metric("dwfs_input_rejected_total", reason="slow-client") == 3
    assert os.listdir(home_dir) == ["large"]
    limited = [gateway.request(site.alice, "GET", "/v1/user") for _ in range(40)]
    assert {(reply.status, reply.headers["Retry-After"]) for reply in limited} == {(200, None), (429, "1")}
    assert gateway.request(site.bob, "GET", "/v1/user").status == 200


def test_pipelined_requests_are_answered_in_order(site, home_dir):
    url = url_of(f"{home_dir.name}/file")
    requests = [head(site.alice, "PUT", url, "Content-Length: 4") + b"data", head(site.alice, "HEAD", url)]
    replies = raw_exchange(site.gateway, b"".join([*requests, head(site.alice, "GET", url, "Connection: close")]))
    assert re.findall(rb"HTTP/1.1 (\d+)|\n(data)", replies) == [(b"201", b""), *[(b"200", b"")] * 2, (b"", b"data")]


@pytest.mark.long
def test_the_options_make_new_buckets_private_and_allow_other_origins(site, home_dir, gateways):
    gateway = gateways(site.volume.data, "--private-buckets", "--cors-origin", "HTTPS://App.example.com:443/")
    owner, app = add_user(site.volume.data, "owner", 0, "--gid", 5000), "https://app.example.com"
    gateway.s3(owner).create_bucket(Bucket="by-s3")
    assert gateway.request(owner, "PUT", url_of("by-rest/below/file") + "?parents", b"x").status == 201
    modes = [(site.volume.path / name).stat().st_mode & 0o777 for name in ("by-s3", "by-rest", "by-rest/below")]
    assert modes == [0o700, 0o700, 0o755]
    announced = {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "authorization"}
    for url, port in ((url_of("by-rest/x"), None), ("/by-s3/x", gateway.s3_port)):
        replies = [
            gateway.request(None, "OPTIONS", url, headers=announced | {"Origin": origin}, port=port)
            for origin in (app, "https://other.example.com")
        ]
        results = [(reply.status, reply.headers["Access-Control-Allow-Origin"]) for reply in replies]
        assert results == [(200, app), (403, None)]
    assert "Access-Control-Allow-Origin" not in gateway.request(None, "GET", "/metrics", None, {"Origin": app}).headers


@pytest.mark.long
def test_requests_count_toward_the_service_level_objectives(volumes, gateways):
    volume = volumes()
    gateway, user = gateways(volume.data), add_user(volume.data, "root", 0)
    statuses = [gateway.request(user, "PUT", url_of("file"), b"x").status]
    statuses += [gateway.request(user, "POST", url_of("file") + "?op=copy&to=copy").status]
    statuses += [gateway.request(caller, "GET", url_of("absent")).status for caller in (user, None)]
    assert (statuses, gateway.request(None, "GET", "/healthz").status) == ([201, 201, 404, 401], 200)
    gateway.stop()

    wait_until(lambda: volume.request("slo status")["requests"], "the requests are counted")
    assert [volume.request("slo status")[name] for name in ("requests", "failed_requests")] == [3, 0]


def test_acknowledged_uploads_survive_killing_the_gateway_and_the_daemon(volumes, gateways):
    volume = volumes()
    gateway = gateways(volume.data)
    user, data = add_user(volume.data, "root", 0), random.Random(1).randbytes(10 * MIB)
    assert gateway.request(user, "PUT", url_of("first"), data).status == 201
    volume.kill_daemon()
    assert gateway.request(user, "PUT", url_of("second"), b"small").status == 201  # the gateway restarts the daemon
    with socket.create_connection(("127.0.0.1", gateway.port)) as upload:
        upload.sendall(head(user, "PUT", url_of("first"), f"Content-Length: {50 * MIB}") + bytes(30 * MIB))
        gateway.kill()
    volume.kill_daemon()
    volume.mount()
    assert sorted(os.listdir(volume.path)) == ["first", "second"]
    assert ((volume.path / "first").read_bytes(), (volume.path / "second").read_bytes()) == (data, b"small")
    volume.assert_fsck_clean()


@pytest.mark.long
def test_gateways_on_different_nodes_share_users_files_and_uploads(three_nodes, gateways):  # noqa: F811
    first, second, third = three_nodes.machines
    first_gateway, second_gateway = gateways(first.data), gateways(second.data)
    user, mounted = add_user(third.data, "root", 0), third.mount()
    clients = [gateway.s3(user) for gateway in (first_gateway, second_gateway)]
    clients[0].create_bucket(Bucket="shared")
    for number in range(20):
        writer, reader = clients[number % 2], clients[1 - number % 2]
        writer.put_object(Bucket="shared", Key="k", Body=b"%d" % number)
        assert reader.get_object(Bucket="shared", Key="k")["Body"].read() == b"%d" % number
        assert (mounted / "shared/k").read_bytes() == b"%d" % number
    where = {"Bucket": "shared", "Key": "parts"}
    where["UploadId"] = clients[0].create_multipart_upload(**where)["UploadId"]
    etag = clients[1].upload_part(**where, PartNumber=1, Body=bytes(2 * MIB))["ETag"]
    clients[0].complete_multipart_upload(**where, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert (mounted / "shared/parts").read_bytes() == bytes(2 * MIB)
    third.request("user rm", "root", "--yes")
    assert [gateway.request(user, "GET", "/v1/user").status for gateway in (first_gateway, second_gateway)] == [
        401,
        401,
    ]


@pytest.mark.long
@pytest.mark.parametrize(("mode", "status"), [("home", 204), ("active-active", 409)])
def test_a_region_has_conditional_writes_unless_it_is_active_active(volumes, gateways, mode, status):
    volume = volumes()
    gateway = gateways(volume.data)
    user = add_user(volume.data, "root", 0)
    admit_offline_region(volume.request("region token create", "--listen", f"127.0.0.1:{free_port()}")["token"])
    volume.request("geo mode", "/", mode)
    assert [gateway.request(user, "PUT", url_of("b/k") + "?parents", data).status for data in (b"1", b"2")] == [
        201,
        204,
    ]
    read = gateway.request(user, "GET", url_of("b/k"))
    assert read.body == b"2"
    assert gateway.request(user, "PUT", url_of("b/k"), b"3", {"If-None-Match": "*"}).status == 412
    reply = gateway.request(user, "PUT", url_of("b/k"), b"3", {"If-Match": read.headers["ETag"]})
    assert reply.status == status
    s3, data = gateway.s3(user), random.Random(2).randbytes(9 * MIB)
    (volume.root / "large").write_bytes(data)
    s3.upload_file(str(volume.root / "large"), "b", "large")
    assert s3.get_object(Bucket="b", Key="large")["Body"].read() == data
    assert sorted(entry["name"] for entry in gateway.request(user, "GET", url_of("b")).json["entries"]) == [
        "k",
        "large",
    ]


@pytest.mark.long
def test_a_gateway_whose_session_has_expired_opens_a_new_one(volumes, gateways):
    volume = volumes()
    gateway = gateways(volume.data)
    user = add_user(volume.data, "root", 0)
    gateway.process.send_signal(signal.SIGSTOP)
    try:
        volume.mount()  # the recall times out, and the daemon closes the gateway's session
    finally:
        gateway.process.send_signal(signal.SIGCONT)
    wait_until(lambda: gateway.request(user, "PUT", url_of("file"), b"data").status < 300, "the gateway serves again")
    assert (volume.path / "file").read_bytes() == b"data"


@pytest.mark.long
def test_a_client_behind_a_trusted_proxy_locks_out_only_itself(site, gateways):
    gateway = gateways(site.volume.data, "--trusted-proxy", "127.0.0.1")

    def status(client, token):
        headers = {"X-Forwarded-For": client, "Authorization": f"Bearer {token}"}
        return gateway.request(None, "GET", url_of("") + "?op=stat", headers=headers).status

    wait_until(lambda: 429 in [status("192.0.2.1", "mistyped") for _ in range(25)], "the client is throttled")
    assert (status("192.0.2.2", "mistyped"), status("192.0.2.2", site.bob.token)) == (401, 200)
