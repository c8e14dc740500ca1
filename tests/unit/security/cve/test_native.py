"""NVD's records: their decoding, and their matching against native libraries."""

import gzip
import io
import json
import subprocess
import sys
import tracemalloc

import pytest

from dwd.security.cve.core.native_matching import with_native_findings
from dwd.security.cve.core.nvd import merged_records, record_in
from dwd.security.cve.core.nvd_stream import decode_nvd
from dwd.security.cve.io import native
from dwd.security.cve.io.sources import read_source
from dwd.wire.admin.cve import ENVIRONMENT, CveReport, NativeLibrary
from tests.security.advisories import cpe_match, nvd_document, nvd_item

OPENSSL = "a:openssl:openssl"


def scan(items, *libraries, target=ENVIRONMENT):
    listed = tuple(NativeLibrary(library=name, version=version, package=owner) for name, version, owner in libraries)
    report = CveReport(target=target, scanned=0, max_age=1, native_libraries=listed)
    return with_native_findings(report, [record_in(item) for item in items], 0)


def affects(item, version="3.0.1"):
    return bool(scan([item], ("OpenSSL", version, "")).vulnerabilities)


@pytest.mark.parametrize(
    ("suffix", "bounds", "inside", "outside"),
    [
        ("", {"StartIncluding": "1.0.2", "EndExcluding": "1.0.2zd"}, "1.0.2 1.0.2z 1.0.2zc", "1.0.1u 1.0.2zd 1.1.0"),
        ("", {"StartExcluding": "1.1.1", "EndIncluding": "1.1.1k"}, "1.1.1a 1.1.1k", "1.1.1 1.1.1l 1.1.1za"),
        ("", {"StartIncluding": "3.0", "EndExcluding": "3.0.10"}, "3.0.0 3.0.9", "3.0.10 3.1.0 1.1.1w"),
        ("", {"EndIncluding": "3.1.0-beta1"}, "3.0.9", "3.1.0"),
        ("", {"StartIncluding": "3.0.0", "EndExcluding": "2099-01-01"}, "4.0.0", "1.1.1"),
        ("", {}, "0.9.8 4.0.0", ""),
        (":1.1.1c", {}, "1.1.1c", "1.1.1 1.1.1d"),
        (":3.0:-", {}, "3.0.0", "3.0.1"),
        (":3.0.0:alpha1", {}, "", "3.0.0"),
        (":-", {}, "", "3.0.0"),
        (":*:*:*:*:*:windows", {}, "", "3.0.0"),
    ],
)
def test_a_match_includes_exactly_its_versions(suffix, bounds, inside, outside):
    item = nvd_item(1, cpe_match(OPENSSL + suffix, **bounds))
    assert [version for version in f"{inside} {outside}".split() if affects(item, version)] == inside.split()


def test_only_a_vulnerable_product_on_a_possible_platform_matches():
    def on(*platforms, operator="AND", negate=False):
        condition = {"negate": negate, "cpeMatch": [cpe_match(platform, vulnerable=False) for platform in platforms]}
        nodes = [{"cpeMatch": [cpe_match(OPENSSL)]}, condition]
        return affects(nvd_item(1, configurations=[{"operator": operator, "nodes": nodes}]))

    windows = "o:microsoft:windows:-"
    assert not on(windows)
    assert on(windows, "o:linux:linux_kernel:-")
    assert on(windows, negate=True)
    assert on(windows, operator="OR")
    assert not affects(nvd_item(1, cpe_match("a:example:server"), cpe_match(OPENSSL, vulnerable=False)))
    assert not affects(nvd_item(1, cpe_match("a:ruby-lang:openssl")))
    assert not affects(nvd_item(1, cpe_match(OPENSSL), vulnStatus="Rejected"))


def test_the_severity_is_the_highest_of_any_cvss_version():
    def severity(**metrics):
        return record_in(nvd_item(1, cpe_match(OPENSSL), metrics=metrics)).severity

    old = [{"cvssData": {"version": "2.0"}, "baseSeverity": "MEDIUM"}]
    assert severity(cvssMetricV2=old) == "medium"
    assert severity(cvssMetricV2=old, cvssMetricV40=[{"cvssData": {"baseSeverity": "CRITICAL"}}]) == "critical"
    assert severity() == "unknown"


@pytest.mark.parametrize("status", ["Rejected", "Modified"])
def test_an_older_feed_does_not_revive_a_withdrawn_match(status):
    old = record_in(nvd_item(1, cpe_match(OPENSSL), age_days=9))
    new = record_in(nvd_item(1, vulnStatus=status))
    assert merged_records(merged_records([old], [new]), [old]) == merged_records([], [new, old]) == [new]
    assert merged_records([], [record_in(nvd_item(2, cpe_match("a:example:server")))]) == []


def test_an_unchecked_library_is_reported_with_the_reason():
    libraries = [("OpenSSL", "", "a"), ("libffi", "", "a"), ("zlib", "1.3", "a"), ("OpenSSL", "3.0.1", "")]
    report = scan([nvd_item(1, cpe_match(OPENSSL))], *libraries, target="requirements.lock")
    assert [library.state for library in report.native_libraries] == [
        "unknown-version",
        "no-cpe",
        "no-records",
        "not-scanned",
    ]
    assert [gap.detail for gap in report.gaps] == ["the version of OpenSSL in a is unknown"]
    assert not report.vulnerabilities


@pytest.mark.parametrize("size", [1, 7, 1 << 20])
def test_decoding_is_independent_of_chunk_size_and_key_order(size):
    items = [nvd_item(number, cpe_match(OPENSSL)) for number in range(3)]
    document = dict(reversed(nvd_document(*items, totalResults=123456).items()))
    file, records = io.BytesIO(json.dumps(document, indent=1, ensure_ascii=False).encode("utf-8-sig")), []
    page = decode_nvd(lambda _: file.read(size), records.append)
    assert (records, page.count, page.total) == ([record_in(item) for item in items], 3, 123456)


def test_a_feed_is_not_held_in_memory(tmp_path):
    items = [nvd_item(1, cpe_match(OPENSSL), references=[{"url": "x" * 100_000}])] * 200
    (path := tmp_path / "feed.json.gz").write_bytes(gzip.compress(json.dumps(nvd_document(*items)).encode(), 1))
    shown = []
    tracemalloc.start()
    try:
        contents = read_source(str(path), "", 2**33, shown.append)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (len(contents.records), peak < 4 << 20) == (200, True)
    assert any(0 < progress.done < 200 for progress in shown)


def test_libfuse_is_found_under_soname_4(tmp_path, monkeypatch):
    (tmp_path / "fuse.c").write_text('const char *fuse_pkgversion(void) { return "3.99.1"; }')
    (tmp_path / "module.c").write_text("const char *fuse_pkgversion(void); void f(void) { fuse_pkgversion(); }")
    for arguments in (
        ("fuse.c", "-o", "libfuse3.so.4", "-Wl,-soname,libfuse3.so.4"),
        ("module.c", "libfuse3.so.4", "-o", "pyfuse3.so", f"-Wl,-rpath,{tmp_path}"),
    ):
        subprocess.run(["cc", "-shared", "-fPIC", *arguments], cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "pyfuse3", raising=False)
    assert NativeLibrary(library="libfuse", version="3.99.1", package="") in native.native_libraries(())


def test_both_letters_of_an_openssl_version_are_read(monkeypatch):
    monkeypatch.setattr("ssl.OPENSSL_VERSION", "OpenSSL 1.0.2zd-fips  15 Mar 2022")
    assert NativeLibrary(library="OpenSSL", version="1.0.2zd", package="") in native.native_libraries(())


@pytest.mark.parametrize("of_python", ["3.0.1", "3.5.0"])
def test_the_data_paths_openssl_is_listed_separately_only_if_it_differs(of_python, monkeypatch):
    monkeypatch.setattr("ssl.OPENSSL_VERSION", f"OpenSSL {of_python}")
    monkeypatch.setattr(native._native, "OPENSSL_VERSION", "OpenSSL 3.5.0 8 Apr 2025")
    versions = [library.version for library in native.native_libraries(()) if library.library == "OpenSSL"]
    assert versions == sorted({of_python, "3.5.0"})
