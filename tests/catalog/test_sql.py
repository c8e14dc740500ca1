"""`dwd sql`, `dwd usage` and POST /v1/sql on real daemons, mounts and gateways."""

import csv
import io
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import pytest

from tests.catalog.sql_samples import INJECTIONS, QUERIES
from tests.cluster.conftest import clusters  # noqa: F401 - a fixture
from tests.encryption.plaintext import MARKER, leaks, new_key
from tests.gateway.harness import Gateway, User, add_user
from tests.mount.conftest import _end, _new_volume, volumes  # noqa: F401 - a fixture
from tests.mount.volume import Volume, durably, dwd
from tests.security.audit.harness import codes

pytestmark = [pytest.mark.mount, pytest.mark.slow]
COUNTING = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "
CONTENT = b"CONTENT-THAT-STAYS-OUT"
DEPTH = 80


@attrs.frozen
class Site:
    volume: Volume
    gateway: Gateway
    auditor: User

    def rows(self, *arguments):
        return self.volume.request("sql", *arguments)["rows"]

    def post(self, query, user=None, **fields):
        return self.gateway.request(user or self.auditor, "POST", "/v1/sql", json.dumps({"query": query, **fields}))

    def findings(self, user):
        report = json.dumps(self.volume.request("health detail", check=False))
        return "DWFS_SUSPICIOUS_SQL" in report and f"{user.name} sent" in report

    def new_auditor(self, name):
        return add_user(self.volume.data, name, 2000, "--role", "auditor")


def populate(top):
    for name in ("tree/a", "tree/b", "odd", "attacks", "deep"):
        (top / name).mkdir(parents=True)
    durably(top / "tree/a/large.BIN", os.urandom(300_000))
    os.link(top / "tree/a/large.BIN", top / "tree/a/again")
    os.link(top / "tree/a/large.BIN", top / "tree/b/linked")
    (top / "tree/b/007").write_bytes(CONTENT)
    os.setxattr(top / "tree/b/007", "user.note", CONTENT)
    os.chmod(top / "tree/b/007", 0o666)
    os.utime(top / "tree/b/007", (1000, 2000))
    for name in (b"\xff", b"\\xff", b"\x1b[2J\n", b"=1+1", b"7", MARKER):
        (top / "odd" / os.fsdecode(name)).touch()
    for name in ("huge", "huger"):
        with (top / "deep" / name).open("wb") as file:
            file.truncate(1 << 40)
    for payload in INJECTIONS.values():
        (top / "attacks" / payload).touch()
    directory = os.open(top / "deep", os.O_RDONLY)
    for _ in range(DEPTH):
        os.mkdir("d" * 255, dir_fd=directory)
        above, directory = directory, os.open("d" * 255, os.O_RDONLY, dir_fd=directory)
        os.close(above)
    os.close(os.open("bottom", os.O_CREAT, 0o600, dir_fd=directory))
    os.close(directory)


@pytest.fixture(scope="module")
def site():
    volume, gateway = _new_volume(), None
    try:
        dwd("serve", "--background", "--data", volume.data, "--key-file", new_key(volume.root / "key"), "--bricks", 3)
        gateway = Gateway(volume.data, volume.root / "gateway.log")
        populate(volume.mount())
        volume.request("snapshot create", "first")
        volume.request("backup create", volume.root / "backups")
        volume.request("snapshot create", "first", check=False)  # a failure for the audit table
        assert volume.request("usage", "--cached")["total"] is None
        site = Site(volume, gateway, add_user(volume.data, "reader", 2000, "--role", "auditor"))
        volume.request("usage", "--fresh")
        yield site
    finally:
        try:
            if gateway is not None:
                gateway.stop()
        finally:
            _end([volume])


def test_the_queries_of_the_guide_find_rows_and_raise_no_finding(site):
    user = site.new_auditor("student")
    assert len(QUERIES) == 10
    with ThreadPoolExecutor(10) as pool:
        replies = list(pool.map(lambda query: site.post(query, user), QUERIES))
    for query, reply in zip(QUERIES, replies, strict=True):
        assert reply.json.get("rows"), (query, reply.body)
    assert {row[0] for row in replies[8].json["rows"]} == {"snapshot", "backup"}
    assert not site.findings(user)


def test_files_match_stat(site):
    columns = "path, type, size, uid, mode, links, inode, atime, mtime, protection"
    found = os.stat(site.volume.path / "tree/b/007")
    protection = site.volume.request("volume show")["protection"]
    assert site.rows(f"SELECT {columns} FROM files WHERE name = ? AND size > ?", "--param", "007", "--param", "9") == [
        ["/tree/b/007", "file", len(CONTENT), found.st_uid, 0o666, 1, found.st_ino, 1000, 2000, protection]
    ]


def test_usage_counts_hard_links_once(site):
    report = site.volume.request("usage", site.volume.path / "tree")
    size = 300_000 + len(CONTENT)
    assert report["total"] == {"path": "/tree", "allocated": size, "size": size, "files": 2, "directories": 2}
    assert [(row["path"], row["size"]) for row in report["largest"]] == [("/tree/b", size), ("/tree/a", 300_000)]
    cached = site.gateway.request(site.auditor, "GET", "/v1/admin/usage?cached=true&limit=1").json
    assert ([row["path"] for row in cached["largest"]], cached["more"]) == (["/tree"], True)
    assert site.volume.request("usage", "/absent", check=False)["error"]["code"] == "not-found"


def test_unusual_names_and_deep_trees_can_be_queried(site):
    query = "SELECT name FROM files WHERE name IN (escape_name(x'ff'), escape_name(?)) OR name = ? ORDER BY 1"
    assert site.rows(query, "--param", "\\xff", "--param", "7") == [["7"], ["\\\\xff"], ["\\xff"]]
    query = "SELECT f.path, d.depth FROM files f JOIN directories d ON d.path = f.directory WHERE f.name = :name"
    ((path, depth),) = site.rows(query, "--bind", '{"name": "bottom"}')
    assert (path[:7], path[-7:], depth) == ("<inode ", "/bottom", DEPTH + 1)


def test_data_is_reused_until_fresh_is_given(site):
    (site.volume.path / "new").write_bytes(b"buffered")
    query = "SELECT size FROM files WHERE path = '/new'"
    assert site.rows(query) == []
    assert site.rows(query, "--fresh") == [[8]]


def test_table_and_csv_are_safe_and_state_the_age(site):
    query = "SELECT name, char(27) AS \"@x\", -1 FROM files WHERE directory = '/odd' ORDER BY 1"
    table = dwd("sql", "--data", site.volume.data, query, "--limit", 5, check=False)
    assert (table.returncode, "\x1b" in table.stdout) == (1, False)
    assert "(5 rows; data as of" in table.stdout
    assert "cut at the limit of 5 rows" in table.stderr
    done = dwd("sql", "--data", site.volume.data, query, "--format", "csv")
    rows = list(csv.reader(io.StringIO(done.stdout)))
    assert rows[0] == ["name", "'@x", "'-1"]
    assert ["'=1+1", "\\x1b", "-1"] in rows
    assert "data as of" in done.stderr
    reply = site.post(query, format="csv")
    assert list(csv.reader(io.StringIO(reply.body.decode()))) == rows
    assert float(reply.headers["x-dwfs-age"]) >= 0


def test_injection_as_a_file_name_stays_text(site):
    names = [name for (name,) in site.rows("SELECT name FROM files WHERE directory = '/attacks'")]
    assert sorted(names) == sorted(INJECTIONS.values())


@pytest.mark.parametrize("kind", INJECTIONS)
def test_injection_as_a_parameter_matches_only_that_name_and_is_reported(site, kind):
    user, payload = site.new_auditor(kind.replace(" ", "-")), INJECTIONS[kind]
    reply = site.post("SELECT path FROM files WHERE name = ?", user, params=[payload])
    assert reply.json["rows"] == [[f"/attacks/{payload}"]]
    assert site.findings(user)


def test_denied_statements_are_audited(site):
    user = site.new_auditor("prober")
    queries = ["SELECT load_extension('x')", f"ATTACH '{site.volume.root}/x' AS x", "PRAGMA key", "SELECT 1; SELECT 2"]
    for query in queries:
        reply = site.post(query, user)
        assert (reply.status, reply.json["code"]) == (403, "sql-denied")
        assert site.findings(user)
    records = site.volume.request("audit ls", "--user", "prober", "--kind", "admin")["records"]
    assert [json.loads(record["detail"])["query"] for record in records if record["outcome"] == "sql-denied"] == queries


@pytest.mark.long
def test_runaway_queries_end_without_disturbing_the_daemon(site):
    daemon = site.volume.daemon()
    with ThreadPoolExecutor(2) as pool:
        slow = pool.submit(site.post, COUNTING + "SELECT max(i) FROM n", timeout=1)
        large = pool.submit(site.post, COUNTING + "SELECT printf('%50000d', i) FROM n ORDER BY 1 DESC", timeout=60)
        durably(site.volume.path / "meanwhile")
    assert (slow.result().status, large.result().status) == (422, 422)
    assert "time limit of 1 s" in slow.result().json["detail"]
    assert "memory limit" in large.result().json["detail"]
    assert site.volume.daemon() == daemon


def test_roles_bad_requests_and_the_rate_limit(site):
    for role in ("user", "viewer", "operator"):
        assert site.post("SELECT 1", add_user(site.volume.data, role, 3000, "--role", role)).status == 403
    assert site.gateway.request(None, "POST", "/v1/sql", "{}").status == 401
    for fields in ({"limit": 0}, {"params": [[1]]}, {"params": [1 << 63]}, {"other": 1}):
        assert site.post("SELECT ?", **fields).status == 400
    user = site.new_auditor("eager")
    statuses = [site.post("", user).status for _ in range(75)]
    assert (set(statuses[:60]), 429 in statuses) == ({400}, True)
    assert site.post("SELECT 1").json["rows"] == [[1]]


def test_the_projection_has_no_secrets_and_reaches_no_disk(site):
    assert site.rows("SELECT count(*) FROM files WHERE name = ?", "--param", MARKER.decode()) == [[1]]
    descriptors = Path(f"/proc/{site.volume.daemon()}/fd").iterdir()
    (projection,) = (path.read_bytes() for path in descriptors if "dwfs-catalog" in os.path.realpath(path))
    assert MARKER in projection
    assert not [
        secret
        for secret in (CONTENT, site.auditor.token.encode(), site.auditor.secret_key.encode())
        if secret in projection
    ]
    assert leaks(site.volume.root) == []
    assert not list(site.volume.data.rglob("catalog*"))


@pytest.mark.long
def test_a_failed_build_is_reported_until_one_succeeds(site):
    (obstacle := site.volume.data / "store/catalog.db").write_bytes(b"not a database" * 100)
    site.volume.announce("DWFS_CATALOG_FAILED")
    assert site.volume.request("usage", "--fresh", check=False)["error"]["fault"]
    assert "DWFS_CATALOG_FAILED" in codes(site.volume)
    assert not obstacle.exists()
    assert site.rows("SELECT 1") == [[1]]
    assert "DWFS_CATALOG_FAILED" not in codes(site.volume)
    assert "SQL catalog" in json.dumps(site.volume.request("top"))


@pytest.mark.long
def test_a_plain_volume_shows_inherited_protection(volumes):  # noqa: F811
    volume = volumes()
    dwd("serve", "--background", "--data", volume.data, "--bricks", 2, "--protection", "None")
    (directory := volume.mount() / "scratch").mkdir()
    volume.request("protect", "/scratch", "Replica2")
    (directory / "file").touch()
    query = "SELECT protection FROM files WHERE path = '/scratch/file'"
    assert volume.request("sql", query, "--fresh")["rows"] == [["Replica2"]]


@pytest.mark.long
def test_a_fresh_query_sees_the_mounts_of_other_nodes(clusters):  # noqa: F811
    cluster = clusters()
    first, second = cluster.machine(), cluster.machine()
    first.init()
    first.serve()
    second.join(first.token())
    second.serve()
    (first.mount() / "remote").write_bytes(b"12345")
    query = "SELECT (SELECT count(*) FROM nodes), size FROM files WHERE name = 'remote'"
    assert second.request("sql", query, "--fresh")["rows"] == [[2, 5]]


def test_the_segment_tables_are_built_only_for_a_query_that_names_them(site):
    site.volume.request("usage", "--fresh")
    assert site.rows("SELECT count(*) FROM _segments") == [[0]]
    assert site.rows("SELECT count(*) > 0 FROM shards") == [[1]]
