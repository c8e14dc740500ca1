"""The REST interface, alongside a mount of the same volume."""

import base64
import hashlib
import json
import os
import random
import socket
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dwd.model.identity import Role
from dwd.wire.admin.command import allows
from dwfs.gateway.rest import admin
from tests.gateway.file_names import NAMES
from tests.gateway.harness import add_user, url_of
from tests.mount.volume import run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]
MIB = 1 << 20


@pytest.fixture
def call(site, home_dir):
    """Sends a request as alice for a path in her directory."""

    def send(method, name="", query="", body=None, headers=None, user=site.alice):
        url = url_of(os.fsencode(home_dir.name) + b"/" + os.fsencode(name))
        return site.gateway.request(user, method, url + (f"?{query}" if query else ""), body, headers)

    return send


def open_upload(site, url, length, extra=""):
    connection = socket.create_connection(("127.0.0.1", site.gateway.port), timeout=30)
    head = f"PUT {url} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {site.alice.token}\r\nContent-Length: {length}\r\n"
    connection.sendall(f"{head}{extra}\r\n".encode())
    return connection


@pytest.mark.parametrize("size", [0, 1, 70_000, 9 * MIB + 3])
def test_the_mount_and_the_gateway_see_each_others_changes_at_once(call, home_dir, size):
    for round_ in range(3):
        data = random.Random(round_).randbytes(size)
        assert call("PUT", "file", body=data).status == (204 if round_ else 201)
        assert (home_dir / "file").read_bytes() == data
        (home_dir / "file").write_bytes(data[::-1] + b"x")
        assert call("GET", "file").body == data[::-1] + b"x"
    assert (home_dir / "file").stat().st_uid == 1000
    (home_dir / "file").unlink()
    assert call("GET", "file").status == 404


def test_a_request_needs_a_valid_token(site, call):
    assert call("GET", user=None).headers["WWW-Authenticate"].startswith("Bearer")
    for value in ("Bearer", "Bearer nonsense", "Basic YTpi", f"Bearer {site.alice.token}x", "Bearer caf\xe9"):
        assert call("GET", user=None, headers={"Authorization": value}).status == 401
    carol = add_user(site.volume.data, "carol", 1000)
    assert call("GET", user=carol).status == 200
    site.volume.request("user rm", "carol", "--yes")
    assert call("GET", user=carol).status == 401


def test_range_requests_return_the_requested_bytes(call):
    data = random.Random(1).randbytes(3 * MIB)
    etag = call("PUT", "file", body=data).headers["ETag"]
    for text, part in {"0-0": data[:1], "5-": data[5:], "-7": data[-7:], "1000-9999999": data[1000:]}.items():
        reply = call("GET", "file", headers={"Range": f"bytes={text}"})
        assert (reply.status, reply.body) == (206, part)
    assert call("HEAD", "file", headers={"Range": "bytes=2-3"}).headers["Content-Range"] == f"bytes 2-3/{len(data)}"
    outside = call("GET", "file", headers={"Range": f"bytes={len(data)}-"})
    assert (outside.status, outside.headers["Content-Range"]) == (416, f"bytes */{len(data)}")
    assert call("GET", "file", headers={"Range": "bytes=0-1", "If-Range": etag}).status == 206
    assert call("GET", "file", headers={"Range": "bytes=0-1", "If-Range": '"old"'}).body == data


def test_the_etag_follows_the_contents_and_not_the_attributes(call, home_dir):
    etag, path = call("PUT", "file", body=b"one").headers["ETag"], home_dir / "file"
    path.read_bytes()
    path.chmod(0o600)
    path.rename(path := home_dir / "moved")
    assert call("GET", "moved", headers={"If-None-Match": etag}).status == 304
    before = path.stat()
    path.write_bytes(b"two")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert call("GET", "moved", headers={"If-None-Match": etag}).body == b"two"
    assert call("GET", "moved", headers={"If-Match": etag}).status == 412
    assert call("PUT", "moved", body=b"x", headers={"If-Match": etag}).status == 412
    assert call("DELETE", "moved", headers={"If-Match": etag}).status == 412
    assert call("DELETE", "moved", headers={"If-Match": call("HEAD", "moved").headers["ETag"]}).status == 204


@pytest.mark.long
def test_conditional_writes_lose_no_update(call):
    def create(number):
        return call("PUT", "counter", body=b"0", headers={"If-None-Match": "*"}).status

    def increment(_):
        while True:
            read = call("GET", "counter")
            stored = call(
                "PUT", "counter", body=b"%d" % (int(read.body) + 1), headers={"If-Match": read.headers["ETag"]}
            )
            if stored.status != 412:
                return stored.status

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(create, range(6))) == [201] + [412] * 5
        assert set(pool.map(increment, range(40))) == {204}
    assert call("GET", "counter").body == b"40"


def test_a_condition_is_checked_again_when_the_upload_ends(site, call, home_dir):
    etag = call("PUT", "file", body=b"old").headers["ETag"]
    with open_upload(
        site, url_of(f"{home_dir.name}/file"), 3, f"If-Match: {etag}\r\nExpect: 100-continue\r\n"
    ) as upload:
        assert upload.recv(1000).startswith(b"HTTP/1.1 100")
        (home_dir / "file").write_bytes(b"mount")
        upload.sendall(b"new")
        assert upload.recv(1000).startswith(b"HTTP/1.1 412")
    assert (home_dir / "file").read_bytes() == b"mount"


def test_an_interrupted_upload_leaves_the_old_file_and_nothing_else(site, call, home_dir):
    call("PUT", "file", body=b"old")
    failed = site.gateway.metric("dwfs_gateway_requests_total", method="PUT", status="0")
    with open_upload(site, url_of(f"{home_dir.name}/file"), 30 * MIB) as upload:
        upload.sendall(bytes(20 * MIB))
        assert os.listdir(home_dir) == ["file"]
    wait_until(
        lambda: site.gateway.metric("dwfs_gateway_requests_total", method="PUT", status="0") > failed,
        "the upload has failed",
    )
    assert (os.listdir(home_dir), (home_dir / "file").read_bytes()) == (["file"], b"old")


def test_a_body_that_does_not_match_its_digest_is_not_stored(call, home_dir):
    md5, sha = (base64.b64encode(hashlib.new(name, b"data").digest()).decode() for name in ("md5", "sha256"))
    for headers in ({"Content-MD5": md5}, {"Repr-Digest": f"sha-256=:{sha}:"}):
        assert call("PUT", "file", body=b"dada", headers=headers).status == 400
        assert not os.listdir(home_dir)
        assert call("PUT", "file", body=b"data", headers=headers).status == 201
        (home_dir / "file").unlink()
    assert call("PUT", "file", body=b"a", headers={"Content-Range": "bytes 0-0/2"}).status == 400


def test_a_download_keeps_a_file_that_is_replaced_meanwhile(site, call, home_dir):
    data = random.Random(2).randbytes(24 * MIB)
    call("PUT", "file", body=data)
    connection = site.gateway.connect()
    connection.request("GET", url_of(f"{home_dir.name}/file"), headers={"Authorization": f"Bearer {site.alice.token}"})
    response = connection.getresponse()
    call("PUT", "file", body=b"new")
    time.sleep(2.5)  # for the daemon to free a file that no session holds
    assert response.read() == data
    connection.close()


def test_a_replaced_file_keeps_its_owner_mode_and_acl(site, call, home_dir):
    path = home_dir / "file"
    path.write_bytes(b"old")
    os.chown(path, 1001, 77)
    path.chmod(0o4600)
    run("setfacl", "-m", "u:1000:rw", path)
    run("setfacl", "-d", "-m", "u:5:rwx", home_dir)
    acl = os.getxattr(path, "system.posix_acl_access")
    assert call("PUT", "file", body=b"new").status == 204
    assert (path.stat().st_uid, path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)) == (1001, 77, 0o660)
    assert os.getxattr(path, "system.posix_acl_access") == acl
    run("setfacl", "-b", path)
    assert call("PUT", "file", body=b"newer", user=site.root).status == 204
    assert (os.listxattr(path), stat.S_IMODE(path.stat().st_mode)) == ([], 0o600)


def test_directories_are_created_renamed_and_deleted(call, home_dir):
    assert call("POST", "a/b", "op=mkdir").json["errno"] == "ENOENT"
    assert call("POST", "a/b", "op=mkdir&parents=true&mode=0750").json["mode"] == "0750"
    assert [call("POST", "a/b", query).status for query in ("op=mkdir", "op=mkdir&parents")] == [409, 200]
    assert call("PUT", "c/").status == 201
    assert [call("PUT", "a/b/c/file", query, b"data").status for query in ("", "parents=1")] == [404, 201]
    assert call("PUT", "a", body=b"x").json["errno"] == "EISDIR"
    assert call("POST", "a/b/c/file", f"op=copy&to=/{home_dir.name}/copy").status == 201
    assert call("POST", "copy", f"op=rename&to=/{home_dir.name}/a/b/c/file&replace=false").json["errno"] == "EEXIST"
    assert call("POST", "a", f"op=rename&to=/{home_dir.name}/c/moved").status == 204
    assert (home_dir / "c/moved/b/c/file").read_bytes() == (home_dir / "copy").read_bytes() == b"data"
    described = call("GET", "copy", "op=stat").json
    assert (described["type"], described["size"], described["inode"]) == ("file", 4, (home_dir / "copy").stat().st_ino)
    assert call("DELETE", "c").json["errno"] == "ENOTEMPTY"
    assert call("DELETE", "c", "recursiv=true").status == 400
    assert call("DELETE", "c", "recursive=true").status == 204
    assert os.listdir(home_dir) == ["copy"]


def test_a_listing_has_every_entry_once_despite_changes_between_pages(call, home_dir):
    for number in range(250):
        (home_dir / f"stays-{number}").touch()
    names, cursor = [], ""
    while cursor is not None:
        page = call("GET", "", f"limit=40&cursor={cursor}").json
        assert len(page["entries"]) <= 40
        names, cursor = names + [entry["name"] for entry in page["entries"]], page["next_cursor"]
        (home_dir / f"new-{len(names)}").touch()
    assert sorted(name for name in names if name.startswith("stays")) == sorted(f"stays-{n}" for n in range(250))


def test_every_legal_name_round_trips(site, call, home_dir):
    for name in NAMES:
        assert call("PUT", name, body=name).status == 201, name
    assert sorted(os.listdir(os.fsencode(home_dir))) == sorted(NAMES)
    for entry in call("GET").json["entries"]:
        name = base64.b64decode(entry["name_b64"]) if "name_b64" in entry else entry["name"].encode()
        assert site.gateway.request(site.alice, "GET", entry["href"]).body == name


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        *((path, "traversal") for path in ("../x", "a/../x", "%2e%2e/x", ".%2E/x", "..%2fx", "a%2Fb", "./x")),
        *[("a%00b", "nul"), ("a//b", "malformed"), ("100%", "encoding"), ("n" * 256, "too-long")],
        ("a/" * 300 + "b", "too-deep"),
    ],
    ids=lambda value: value[:20],
)
def test_an_invalid_path_is_refused_logged_and_counted(site, home_dir, path, reason):
    before = site.gateway.metric("dwfs_input_rejected_total", boundary="rest", reason=reason)
    reply = site.gateway.request(site.root, "PUT", f"/v1/fs/{home_dir.name}/{path}?parents=true", b"x")
    assert (reply.status, reply.headers["Content-Type"]) == (400, "application/problem+json")
    assert site.gateway.metric("dwfs_input_rejected_total", boundary="rest", reason=reason) == before + 1
    assert f"({reason})" in site.gateway.log.read_text()
    assert not os.listdir(home_dir)


def test_symbolic_links_do_not_lead_out_of_the_volume(site, call, home_dir, tmp_path):
    (tmp_path / "secret").write_text("host")
    (home_dir / "file").write_text("volume")
    links = {"inside": f"../{home_dir.name}/./file", "absolute": tmp_path, "above": "../..", "loop": "loop"}
    for name, target in links.items():
        (home_dir / name).symlink_to(target)
    assert call("GET", "inside").body == b"volume"
    assert call("GET", "inside", "op=stat&follow=false").json["target"] == links["inside"]
    for path in ("absolute/secret", "above/data/identity", "loop"):
        assert {call(method, path, user=site.root).status for method in ("GET", "PUT")} == {400}
    assert call("DELETE", "inside").status == 204
    assert (home_dir / "file").exists()


def test_a_snapshot_is_readable_but_not_writable(site, call):
    call("PUT", "file", body=b"then")
    site.volume.request("snapshot create", "monday")
    call("PUT", "file", body=b"now")
    call("PUT", "later", body=b"")
    assert call("GET", "file", "snapshot=monday").body == b"then"
    assert [entry["name"] for entry in call("GET", "", "snapshot=monday").json["entries"]] == ["file"]
    assert call("PUT", "file", "snapshot=monday", b"x").json["errno"] == "EROFS"
    site.volume.request("snapshot rm", "monday", "--yes")
    assert call("GET", "file", "snapshot=monday").status == 404


def test_a_full_quota_is_507(site, call, home_dir):
    site.volume.request("quota set", f"/{home_dir.name}", "--bytes", "4M", "--inodes", "4")
    assert call("PUT", "fits", body=bytes(MIB)).status == 201
    refused = call("PUT", "large", body=bytes(40 * MIB))
    assert (refused.status, refused.json["errno"]) == (507, "EDQUOT")
    assert os.listdir(home_dir) == ["fits"]
    wait_until(lambda: call("PUT", "again", body=bytes(MIB)).status == 201, "the refused upload is freed")
    assert 507 in [call("PUT", f"small-{number}", body=b"").status for number in range(4)]


def test_admin_routes_run_commands_and_reject_bad_requests(site):
    send = partial(site.gateway.request, site.root)
    assert send("GET", "/v1/admin/status").json["pid"] == site.volume.daemon()
    assert send("POST", "/v1/admin/snapshot/create", json.dumps({"name": "rest"})).status == 200
    assert "rest" in [snapshot["name"] for snapshot in send("GET", "/v1/admin/snapshot/ls").json["snapshots"]]
    assert send("GET", "/v1/admin/snapshot/rm?name=rest").status == 405
    assert "yes=true" in send("POST", "/v1/admin/snapshot/rm", json.dumps({"name": ["rest"]})).json["detail"]
    assert send("POST", "/v1/admin/snapshot/rm?yes=true", json.dumps({"name": ["rest"]})).status == 200
    for body in ('{"nmae": "x"}', '{"name": 1}', "[" * 5000, b"\xff", '{"name": "a\\u0000"}'):
        assert send("POST", "/v1/admin/snapshot/create", body).status == 400, body
    assert send("POST", "/v1/admin/snapshot/create", " " * 100_000).status == 413


def test_every_admin_route_enforces_every_role(site):
    for role in Role:
        user = add_user(site.volume.data, f"a-{role}", 0, "--role", role)
        for command in admin.COMMANDS:
            reply = site.gateway.request(user, "POST", admin.path_of(command), '{"no such field": 1}')
            assert reply.status == (400 if allows(role, command) else 403), (role, command.name)


def test_the_daemon_serves_every_read_only_admin_route(site):
    for command in filter(admin.is_safe, admin.COMMANDS):
        reply = site.gateway.request(site.root, "GET", admin.path_of(command))
        assert reply.status in {200, 400, 409}, (command.name, reply.body)
