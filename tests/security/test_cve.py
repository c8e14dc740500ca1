"""The cve and sbom commands and the CI script, with the real cyclonedx-py and loopback servers."""

import gzip
import hashlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
import zipfile
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import xxhash
import yaml
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from dwd.cli.main import main
from dwd.security.cve.io.store import latest_scan
from tests.mount.volume import dwd, run_admin_command, wait_until
from tests.security.advisories import CRITICAL, advisory, cpe_match, nvd_document, nvd_item

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
CRITICAL_ADVISORY = advisory(
    "GHSA-test-1", "Trio", aliases=["CVE-2099-1"], severity=[{"type": "CVSS_V3", "score": CRITICAL}]
)


@pytest.fixture(autouse=True)
def isolated_environment(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name == "DWFS_ADVISORIES"]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("DWFS_DATA", str(tmp_path / "data"))


@pytest.fixture
def cli(capsys):
    def run(*arguments, status=0):
        code = main([*map(str, arguments), "--json"])
        output = capsys.readouterr().out
        assert code == status, output
        return json.loads(output)

    return run


@pytest.fixture
def write(tmp_path):
    def put(name, content):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    return put


@pytest.fixture
def server():
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            served.requests.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
            served.paths.append(self.path)
            self.send_response(200 if served.replies else 503)
            self.end_headers()
            self.wfile.write(served.replies.pop(0) if served.replies else b"")

        def do_POST(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as served:
        served.requests, served.replies, served.url = [], [], f"http://127.0.0.1:{served.server_port}/"
        served.paths = []
        threading.Thread(target=served.serve_forever, args=(0.02,), daemon=True).start()
        yield served
        served.shutdown()


def gaps(report):
    return [gap["kind"] for gap in report["gaps"]]


def test_import_formats_merging_and_refusals(cli, write, server, tmp_path):
    write("db/vulns/a/PYSEC-1.yaml", yaml.safe_dump(advisory("PYSEC-1", "a", age_days=30)))
    write("db/.github/workflow.yml", "{")
    write("db/schema.json", {"type": "object"})
    first = cli("cve", "import", tmp_path / "db")
    assert (first["imported"], first["unrelated"]) == (1, 1)
    assert time.time() - first["data_modified"] == pytest.approx(30 * 86400, abs=600)
    with zipfile.ZipFile(tmp_path / "all.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("GHSA-test-1.json", json.dumps(CRITICAL_ADVISORY))
    raw = (tmp_path / "all.zip").read_bytes()
    server.replies = [raw, raw, raw[:-30]]
    assert cli("cve", "import", server.url, "--sha256", hashlib.sha256(raw).hexdigest())["advisories"] == 2
    with zipfile.ZipFile(tmp_path / "big.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("big.json", " " * (17 << 20))
    for cause, *arguments in (
        ("digest", server.url, "--sha256", "0" * 64),
        ("zip file", server.url),
        ("larger than", tmp_path / "big.zip"),
        ("no advisory", write("empty.json", [])),
        ("modified", write("bad.json", [CRITICAL_ADVISORY, {"id": "X-1"}])),
        ("future", write("future.json", advisory("X-1", "a", age_days=-9))),
        ("aliases", write("alias.yaml", "a: &a [1]\nb: *a")),
        ("credentials", server.url.replace("//", "//user:secret@")),
    ):
        assert cause in cli("cve", "import", *arguments, "--replace", status=3)["error"]["message"]
    assert cli("cve", "import", tmp_path / "all.zip", "--replace", "--dry-run")["advisories"] == 1
    assert cli("cve", "status", status=1)["advisories"] == 2
    assert cli("cve", "import", tmp_path / "all.zip", "--replace")["advisories"] == 1


@pytest.mark.long
def test_nvd_feeds_are_imported_in_each_packaging_and_bad_ones_change_nothing(cli, write, tmp_path):
    def feed(number, **fields):
        return json.dumps(nvd_document(nvd_item(number, cpe_match("a:sqlite:sqlite"), **fields), nvd_item(99)))

    cli("cve", "import", write("osv.json", CRITICAL_ADVISORY))
    write("nvd/2001.json", feed(1))
    write("nvd/2002.json.gz", "").write_bytes(compressed := gzip.compress(feed(2).encode()))
    with zipfile.ZipFile(tmp_path / "nvd/2003.json.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("2003.json", feed(3))
    report = cli("cve", "import", tmp_path / "nvd", "--replace")
    assert [report[key] for key in ("nvd_imported", "unrelated", "advisories", "warning")] == [3, 3, 1, ""]
    (tmp_path / "cut.gz").write_bytes(compressed[:-9])
    for cause, path in (
        ("gzip", tmp_path / "cut.gz"),
        ("complete NVD document, at record 2", write("cut.json", feed(4)[:-9])),
        ("after the end", write("twice.json", feed(4) * 2)),
        ("lastModified", write("time.json", feed(4, lastModified=None))),
        ("future", write("future.json", feed(4, age_days=-9))),
        ("future", write("generated.json", nvd_document(nvd_item(4), age_days=-9))),
        ("not a CPE", write("cpe.json", feed(4).replace("cpe:2.3", "cpe:/a"))),
        ("version '3.0'", write("new.json", nvd_document(nvd_item(4), version="3.0"))),
        ("1.1 format", write("old.json", {"CVE_data_type": "CVE"})),
        ("no NVD record", write("empty.json", nvd_document())),
    ):
        assert cause in cli("cve", "import", path, "--replace", status=3)["error"]["message"]
    rejected = write("modified.json", feed(2, vulnStatus="Rejected"))
    assert cli("cve", "import", rejected, "--dry-run")["nvd_records"] == 2
    assert cli("cve", "status", status=1)["nvd_records"] == 3
    assert cli("cve", "import", rejected)["nvd_records"] == 2
    assert cli("cve", "import", tmp_path / "osv.json", "--replace")["nvd_records"] == 2


@pytest.mark.long
def test_every_page_of_an_nvd_query_is_imported_or_reported_missing(cli, write, server, monkeypatch):
    monkeypatch.setattr("dwd.security.cve.io.sources._PAGE_PAUSE_S", 0)
    pages = [nvd_document(nvd_item(n, cpe_match("a:sqlite:sqlite")), startIndex=n, totalResults=2) for n in range(2)]
    assert "1 records are on other pages" in cli("cve", "import", write("page.json", pages[0]))["warning"]
    server.replies = [json.dumps(pages[n]).encode() for n in (0, 1, 0, 0)]
    report = cli("cve", "import", f"{server.url}?noRejected")
    assert (report["nvd_records"], report["warning"]) == (2, "")
    assert server.paths == ["/?noRejected", "/?noRejected&startIndex=1"]
    assert "did not return the page" in cli("cve", "import", server.url, status=3)["error"]["message"]


@pytest.mark.long
def test_a_scan_finds_each_installed_copy_of_a_vulnerable_native_library(cli, write, tmp_path):
    products = ("openssl:openssl", "sqlite:sqlite", "postgresql:postgresql", "intel:isa\\-l", "libfuse_project:libfuse")
    items = [
        nvd_item(n, cpe_match(f"a:{product}", StartIncluding="1", EndExcluding="99"))
        for n, product in enumerate(products)
    ]
    fixed = nvd_item(9, cpe_match("a:openssl:openssl", EndExcluding="1.1.1n"))
    cli("cve", "import", write("all/nvd.json", nvd_document(*items, fixed, age_days=3)).parent)
    cli("cve", "import", write("osv.json", advisory("GHSA-1", "other")))
    report = cli("cve", "scan", "--max-age", "2d", "--sarif", tmp_path / "sarif", status=1)
    assert sorted(
        f"{finding['id'][-1]} {finding['library']} {finding['package']}" for finding in report["vulnerabilities"]
    ) == [
        *(f"0 OpenSSL {owner}" for owner in ("cryptography", "psycopg-binary", "sqlcipher3", "system")),
        *(f"1 SQLite {owner}" for owner in ("apsw", "sqlcipher3", "system")),
        *("2 libpq psycopg-binary", "3 ISA-L pyeclib", "4 libfuse system"),
    ]
    assert (report["outcome"], report["vulnerabilities"][0]["fixed_in"]) == ("vulnerable", ["99"])
    assert ["NVD data is 3.0 days old" in gap["detail"] for gap in report["gaps"]] == [True]
    assert "of pyeclib is affected by CVE-2099-0003" in (tmp_path / "sarif").read_text()
    for number, package in ((0, "system"), (1, "SQLite")):
        cli("cve", "ignore", f"CVE-2099-000{number}", "--package", package, "--until", "1d", "--reason", "patched")
    assert [finding["state"] for finding in cli("cve", "report", status=1)["vulnerabilities"]].count("ignored") == 4


def test_an_offline_scan_needs_no_network(cli, write, tmp_path, monkeypatch):
    low = advisory("GHSA-test-2", "attrs", "introduced=0 fixed=2", database_specific={"severity": "LOW"})
    cli("cve", "import", write("a.json", [CRITICAL_ADVISORY, low, advisory("PYSEC-1", "trio", aliases=["CVE-2099-1"])]))
    families, create = set(), socket.socket.__init__

    def record_family(self, *arguments, **options):
        create(self, *arguments, **options)
        families.add(self.family)

    monkeypatch.setattr(socket.socket, "__init__", record_family)
    lock = write("lock", "trio==1\nattrs==1\nattrs==2; python_version<'3'\n")
    report = cli("cve", "scan", "--requirements", lock, "--sarif", tmp_path / "sarif", status=1)
    assert (report["outcome"], report["packages"], report["gaps"]) == ("vulnerable", 3, [])
    assert [(finding["id"], finding["severity"], finding["state"]) for finding in report["vulnerabilities"]] == [
        ("CVE-2099-1", "critical", "failing"),
        ("GHSA-test-2", "low", "below-threshold"),
    ]
    assert families == {socket.AF_UNIX}  # the notification to the daemon
    results = json.loads((tmp_path / "sarif").read_text())["runs"][0]["results"]
    assert [result["level"] for result in results] == ["error", "note"]
    cli("cve", "ignore", "PYSEC-1", "--until", "2020-01-01", "--reason", "unused", status=3)
    cli("cve", "ignore", "PYSEC-1", "--until", "30d", "--reason", "unused")
    assert cli("cve", "report")["outcome"] == "passed"
    cli("cve", "unignore", "PYSEC-1")
    cli("cve", "report", status=1)
    assert latest_scan(tmp_path / "data", time.time()) == (None, None)  # a lock file says nothing about this node


@pytest.mark.long
def test_an_incomplete_scan_is_never_clean(cli, write, monkeypatch):
    scan = ("cve", "scan", "--requirements", write("lock", "attrs==1\n"))
    assert gaps(cli(*scan, status=1)) == ["no-data"]
    cli("cve", "import", write("a.json", advisory("GHSA-1", "other", age_days=8)))
    assert cli(*scan, "--max-age", "9d")["outcome"] == "clean"
    assert gaps(cli(*scan[:3], write("loose", "attrs>=1"), status=1)) == ["package-skipped", "stale-data"]
    write("data/cve/advisories.jsonl", "damaged")
    assert gaps(cli(*scan, status=1)) == ["no-data"]
    monkeypatch.setitem(sys.modules, "cvss", None)
    assert "scripts/setup --dev" in cli(*scan, status=3)["error"]["message"]


@pytest.mark.long
def test_an_online_scan_follows_pages_and_reports_a_failing_service(cli, write, server):
    scan = ("cve", "scan", "--requirements", write("lock", "trio==1"), "--online", "--osv-url", server.url)
    server.replies = [
        b'{"next_page_token": "2"}',
        json.dumps({"vulns": [CRITICAL_ADVISORY]}).encode(),
        b'{"error": 1}',
        b"<p>",
    ]
    assert cli(*scan, status=1)["vulnerabilities"][0]["severity"] == "critical"
    assert json.loads(server.requests[1])["page_token"] == "2"
    for _ in range(3):
        assert gaps(cli(*scan, status=1)) == ["scanner-failed"]


@pytest.mark.parametrize("options", [(), ("--requirements", ROOT / "requirements.lock")])
def test_the_sbom_is_valid_and_lists_native_libraries(cli, options):
    bom = cli("sbom", *options)
    for component in bom["components"][3:]:
        component.pop("externalReferences", None)  # cyclonedx-py writes these, and validating every URL takes 10 s
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(json.dumps(bom)) is None
    assert "trio" in {component["name"] for component in bom["components"]}
    versions = {component["bom-ref"].rpartition(":")[0]: component.get("version") for component in bom["components"]}
    assert versions["native:xxhash:xxHash"] == xxhash.XXHASH_VERSION
    for name in (
        *("cryptography:OpenSSL", "sqlcipher3:OpenSSL", "psycopg-binary:OpenSSL", "psycopg-binary:libpq"),
        *("sqlcipher3:SQLCipher", "sqlcipher3:SQLite", "pyeclib:ISA-L", "zstandard:zstd", "awscrt:AWS-LC"),
        *("system:libfuse", "system:OpenSSL", "system:zstd", "datawarehouse-fs:xxHash", "apsw:SQLite"),
    ):
        assert versions[f"native:{name}"], name
    names = {component.get("cpe") for component in bom["components"]}
    assert f"cpe:2.3:a:sqlite:sqlite:{versions['native:apsw:SQLite']}:*:*:*:*:*:*:*" in names


@pytest.mark.long
def test_the_ci_step_fails_on_an_injected_advisory(write, monkeypatch):
    def step(*options):
        done = subprocess.run([ROOT / "scripts/scan_dependencies", *options], capture_output=True, check=False)
        return done.returncode, (done.stdout + done.stderr).decode()

    def until(days):
        day = datetime.now(UTC).date() + timedelta(days=days)
        return "--exceptions", write("ignore.toml", f'[[ignore]]\nid = "CVE-2099-1"\nuntil = {day}\nreason = "unused"')

    status, output = step()
    assert (status, "DID NOT RUN" in output, "clean" in output) == (1, True, False)
    monkeypatch.setenv("DWFS_ADVISORIES", str(write("planted.json", CRITICAL_ADVISORY)))
    for days, expected in ((None, (1, "failing")), (1, (0, "ignored")), (-1, (1, "exception-expired"))):
        status, output = step(*(until(days) if days else ()))
        assert (status, expected[1] in output, "CVE-2099-1" in output) == (expected[0], True, True), output


def test_a_scheduled_scan_appears_in_health_metrics_and_the_dashboard(cli, write, tmp_path):
    data = tmp_path / "data"

    def health():
        return json.dumps(run_admin_command(data, "health", check=False))

    cli("cve", "import", write("a.json", advisory("GHSA-test-1", "trio", age_days=2)))
    dwd("serve", "--background", "--data", data)  # creates a volume beside the imported data
    try:
        assert "VULNERABLE" not in health()
        dwd("schedule", "add", "scan", "--data", data, "--every", "1d", "--", "cve", "scan", "--max-age", "1d")
        dwd("schedule", "run", "scan", "--data", data, check=False)
        wait_until(lambda: "DWFS_VULNERABLE_PACKAGES" in health(), "the scan is reported")
        assert "DWFS_CVE_SCAN_INCOMPLETE" in health()
        assert "dwfs_cve_vulnerabilities" in json.dumps(run_admin_command(data, "metrics show"))
        assert not next(
            row for row in run_admin_command(data, "top")["data_protection"] if "vulnerability" in row["subject"]
        )["ok"]
        report, age = latest_scan(data, time.time())
        assert (report.vulnerabilities[0].package, round(age / 86400)) == ("trio", 2)
        cli("cve", "ignore", "GHSA-test-1", "--until", "1d", "--reason", "unused")
        assert "DWFS_VULNERABLE_PACKAGES" not in health()
    finally:
        dwd("stop", "--data", data)
