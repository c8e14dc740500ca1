"""The file browser of a gateway in Chromium, and the dashboard's links to it."""

import os
import random
import time
import urllib.parse
import urllib.request

import pytest

from tests.browser.chromium import open_browser
from tests.browser.gateway_page import GatewayPage, visible
from tests.browser.page import login_url, visit
from tests.gateway.conftest import gateways, home_dir, site
from tests.gateway.harness import add_user
from tests.mount.volume import durably, dwd, wait_until

__all__ = ["gateways", "home_dir", "site"]
pytestmark = [pytest.mark.mount, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(1)> & 50%2F #?+.html"


@pytest.fixture(scope="module")
def shared_browser(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("profile")) as browser:
        browser.emulate(1280, 900, "light")
        yield browser


@pytest.fixture
def page(site, shared_browser, tmp_path):
    shared_browser.messages.clear()
    opened = GatewayPage(shared_browser, site.gateway.url, tmp_path)
    yield opened
    assert opened.script_errors() == []


def test_files_are_uploaded_and_downloaded(site, home_dir, page):
    large = random.Random(1).randbytes(9 << 20)
    page.sign_in(site.alice.token)
    page.click(f"{home_dir.name}/")
    page.expect("#count", "This folder is empty")
    page.click("New folder")
    page.answer("Create", "reports")
    page.click("reports/")
    page.expect("#crumbs", "reports")
    page.upload({"large.bin": large, "empty.txt": b"", "notes.txt": b"first"})
    page.expect("#notice", "Uploaded 3 files")
    directory = home_dir / "reports"
    assert (directory / "large.bin").read_bytes() == large
    assert (directory / "large.bin").stat().st_uid == site.alice.uid
    assert page.names() == ["empty.txt", "large.bin", "notes.txt"]
    page.check_appearance("files")
    assert page.download("large.bin") == ("large.bin", large)
    assert page.download("empty.txt") == ("empty.txt", b"")

    page.upload({"notes.txt": b"second"})
    page.answer("Cancel")
    page.expect("#notice", "Uploaded 0 files")
    assert (directory / "notes.txt").read_bytes() == b"first"
    page.names()
    durably(directory / "unlisted.bin", b"from the mount")
    os.chown(directory / "unlisted.bin", site.alice.uid, site.alice.uid)
    page.upload({"unlisted.bin": large})
    page.expect("#dialog", "unlisted.bin already exists")
    assert (directory / "unlisted.bin").read_bytes() == b"from the mount"
    page.answer("Replace")
    page.expect("#notice", "Uploaded 1 file")
    assert (directory / "unlisted.bin").read_bytes() == large


@pytest.mark.long
def test_entries_are_renamed_and_deleted(site, home_dir, page):
    directory = home_dir / "reports"
    directory.mkdir()
    os.chown(directory, site.alice.uid, site.alice.uid)
    durably(directory / "notes.txt", b"first")
    durably(directory / "empty.txt", b"")
    page.sign_in(site.alice.token, f"files/{home_dir.name}/reports")
    page.click("Rename notes.txt")
    page.answer("Rename", "empty.txt")
    page.expect("#error", "File exists")
    page.click("Rename notes.txt")
    page.answer("Rename", "a+b & c.txt")
    page.expect("#notice", "Renamed")
    assert (directory / "a+b & c.txt").read_bytes() == b"first"
    page.click(home_dir.name)
    page.click("Delete reports")
    page.answer("Delete")
    page.expect("#count", "This folder is empty")
    assert not directory.exists()


@pytest.mark.long
def test_a_canceled_upload_leaves_the_old_file(site, home_dir, page):
    durably(home_dir / "file.bin", b"old")
    os.chown(home_dir / "file.bin", site.alice.uid, site.alice.uid)
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    page.upload({"file.bin": bytes(8 << 20)})
    page.browser.call("Network.enable")
    network = {"offline": False, "latency": 0, "downloadThroughput": -1}
    page.browser.call("Network.emulateNetworkConditions", uploadThroughput=1 << 20, **network)
    try:
        page.answer("Replace")
        page.browser.wait("document.querySelector('#progress').value > 0")
        page.click("Cancel", "#transfer")
        page.expect("#error", "The upload was canceled")
    finally:
        page.browser.call("Network.emulateNetworkConditions", uploadThroughput=-1, **network)
    assert (home_dir / "file.bin").read_bytes() == b"old"


def test_file_names_and_contents_are_never_interpreted_as_markup(site, home_dir, page):
    directory = home_dir / os.fsdecode(b"caf\xe9 %41")
    directory.mkdir()
    script = b"<script>sessionStorage.clear()</script>"
    durably(directory / MARKUP, script)
    durably(directory / os.fsdecode(b"\xff\\\n.bin"), b"not UTF-8")
    durably(directory / "\u202e日本.txt", b"reversed")
    (directory / "link").symlink_to("..")
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    page.click(r"caf\xe9 %41/")
    page.expect("#crumbs", r"caf\xe9 %41")
    assert set(page.names()) == {MARKUP, r"\xff\\\x0a.bin", r"\u202e日本.txt", "link → .."}
    assert page.download(MARKUP)[1] == script
    assert page.download(r"\xff\\\x0a.bin")[1] == b"not UTF-8"
    assert page.browser.value("document.querySelectorAll('img').length") == 0
    assert page.browser.value("sessionStorage.length") == 1
    urls = page.browser.value("[location.href, ...performance.getEntries().map((one) => one.name), document.cookie]")
    assert site.alice.token not in str(urls)
    page.click("link → ..")
    page.expect("#crumbs", "link")
    assert page.names() == [r"caf\xe9 %41/"]

    page.click("New folder")
    page.answer("Create", "..")
    page.expect("#error", "Could not create the folder: A name must not be")
    page.browser.value("location.hash = 'files/%2e%2e/user'")
    page.expect("#error", "Could not open the folder: A name must not be")


@pytest.mark.long
def test_a_large_directory_is_sorted_and_paged(site, home_dir, page):
    for number in range(210):
        (home_dir / f"file-{number}").touch()
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    assert page.names() == [f"file-{number}" for number in range(100)]
    page.click("Next")
    page.expect("#count", "200 of 210 entries")
    assert page.names() == [f"file-{number}" for number in range(100, 200)]
    page.type("#filter", "E-209")
    assert page.names() == ["file-209"]


@pytest.mark.long
def test_a_very_large_directory_is_loaded_in_batches(site, home_dir, page):
    for number in range(10_050):
        (home_dir / f"file-{number}").touch()
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    page.expect("#count", "more than the 10000 entries that are loaded")
    page.click("Load more")
    page.expect("#count", "of 10050 entries")
    assert not page.browser.value(visible("#more-entries"))


@pytest.mark.long
def test_snapshots_are_browsed_read_only(site, home_dir, page):
    durably(home_dir / "draft.txt", b"yesterday")
    site.volume.request("snapshot create", "daily")
    (home_dir / "draft.txt").unlink()
    page.sign_in(site.root.token, f"files/{home_dir.name}")
    page.expect("#snapshot-list", "daily")
    assert page.names() == []
    page.browser.value("document.querySelector('#snapshot-list').focus()")
    page.browser.key("ArrowDown", 40)
    assert page.download("draft.txt") == ("draft.txt", b"yesterday")
    assert not page.browser.value(f"{visible('#upload')} || {visible('#delete-selected')}")
    assert page.browser.text("#entries td.actions") == "PreviewShare"
    page.browser.screenshot(page.directory / "snapshot.png")

    page.sign_in(site.alice.token, f"files/{home_dir.name}")  # her role may not list snapshots
    page.type("#snapshot-name", "nosuch")
    page.click("Open")
    page.expect("#error", "there is no snapshot named 'nosuch'")
    page.type("#snapshot-name", "daily")
    page.click("Open")
    assert page.download("draft.txt") == ("draft.txt", b"yesterday")


def test_a_user_without_permission_is_refused(site, home_dir, page):
    (home_dir / "private").mkdir(0o700)
    durably(home_dir / "secret.txt")
    (home_dir / "secret.txt").chmod(0o600)
    page.sign_in(site.bob.token, f"files/{home_dir.name}")
    page.click("secret.txt")
    page.expect("#error", "Could not download secret.txt: Permission denied")
    page.upload({"new.bin": bytes(32 << 20)})
    page.expect("#error", "Could not upload new.bin: Permission denied")
    page.click("Delete secret.txt")
    page.answer("Delete")
    page.expect("#error", "Could not delete secret.txt: Permission denied")
    page.click("private/")
    page.expect("#error", "private: Permission denied")
    page.browser.screenshot(page.directory / "refused.png")
    page.click("Conflicts")
    page.expect("#conflicts", "Your role may not list conflicts")
    assert sorted(os.listdir(home_dir)) == ["private", "secret.txt"]
    assert list(page.downloads.iterdir()) == []


@pytest.mark.long
def test_a_download_that_fails_after_its_check_is_reported(site, home_dir, page):
    durably(home_dir / "gone.txt")
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    page.names()
    page.browser.value("HTMLFormElement.prototype.submit = function () { window.held = this.cloneNode(true); }")
    page.click("gone.txt")
    page.browser.wait("window.held")
    (home_dir / "gone.txt").unlink()
    page.browser.value("document.body.appendChild(held).requestSubmit()")
    page.expect("#error", "The download failed")
    assert list(page.downloads.iterdir()) == []


@pytest.mark.long
def test_a_wrong_or_revoked_token_is_refused(site, page):
    page.sign_in("wrong")
    page.expect("#error", "Could not sign in")
    page.check_appearance("sign-in")
    page.sign_in(add_user(site.volume.data, "carol", 1002).token)
    page.expect("#user", "carol")
    page.browser.call("Page.reload")
    page.names()
    site.volume.request("user rm", "carol", "--yes")
    page.click("Refresh")
    page.browser.wait(visible("#token"))
    assert page.browser.value("sessionStorage.length") == 0


@pytest.mark.long
def test_the_download_route_checks_permissions_itself(site, home_dir):
    durably(home_dir / "page.html", b"<p>")
    os.chown(home_dir / "page.html", site.alice.uid, site.alice.uid)
    (home_dir / "page.html").chmod(0o600)

    def post(token, name="page.html"):
        return site.gateway.request(None, "POST", f"/ui/download/{home_dir.name}/{name}", urllib.parse.urlencode(token))

    allowed = post({"token": site.alice.token})
    assert (allowed.body, allowed.headers["content-type"]) == (b"<p>", "application/octet-stream")
    assert allowed.headers["content-disposition"] == "attachment; filename*=UTF-8''page.html"
    tokens = ({"token": site.bob.token}, {"token": "wrong"}, {}, {"token": b"\xff"}, {"token": "x" * 2000})
    assert [post(token).status for token in tokens] == [403, 401, 401, 400, 413]
    assert [post({"token": site.alice.token}, name).status for name in ("", "nosuch", "%2e%2e")] == [409, 404, 400]
    assert site.gateway.request(None, "GET", "/ui/session").status == 401
    assert site.gateway.request(None, "GET", "/").headers["location"] == "/ui/"
    assert "default-src 'none'" in site.gateway.request(None, "GET", "/ui/").headers["content-security-policy"]


@pytest.mark.long
def test_the_dashboard_links_to_running_gateways(volumes, gateways, page):
    volume, browser = volumes(), page.browser
    dwd("serve", "--data", volume.data, "--bricks", "1", "--background")
    login = login_url(volume.data)
    browser.open(login)
    visit(browser, "access")
    page.expect("#gateways", "dwfs gateway --data DIR --listen")
    gateway = gateways(volume.data)
    page.expect("#gateways", gateway.s3_url)
    assert browser.text("#mounts") == "No active mounts."

    def is_counted():
        with urllib.request.urlopen(urllib.parse.urljoin(login, "/metrics")) as response:
            return b"\ndwfs_gateways 1" in response.read()

    wait_until(is_counted, "the daemon's metrics count the gateway")
    page.check_appearance("dashboard")
    page.click("Conflicts", "#pages")
    page.type("#token", add_user(volume.data, "ann", 1000, "--role", "viewer").token)
    page.click("Sign in")
    page.expect("#conflicts", "No unresolved conflicts")
    browser.open("about:blank")


@pytest.mark.long
def test_several_entries_are_downloaded_moved_and_deleted(site, home_dir, page):
    def select(name, *, shift=False):
        page.names()
        event = f"new MouseEvent('click', {{shiftKey: {int(shift)}}})"
        page.browser.value(f"document.querySelector('[aria-label=\"Select {name}\"]').dispatchEvent({event})")

    (home_dir / "old").mkdir()
    for name in ("a", "b", "c", "keep", "old/c"):
        durably(home_dir / name, name.encode())
    page.sign_in(site.root.token, f"files/{home_dir.name}")
    select("a")
    select("c", shift=True)
    page.expect("#selected", "3 selected")
    page.click("Download selected")
    wait_until(lambda: sorted(os.listdir(page.downloads)) == ["a", "b", "c"], "all files are saved")
    page.expect("#notice", "Started downloading 3 items")
    select("a")
    select("c", shift=True)
    page.click("Move selected")
    page.answer("Move", f"/{home_dir.name}/old")
    page.expect("#error", "at c (2 of 3 done): File exists")
    assert page.names() == ["old/", "c", "keep"]
    page.browser.value("document.querySelector('#select-all').click()")
    select("keep")
    page.click("Delete selected")
    page.answer("Delete")
    page.expect("#notice", "Deleted 2 items")
    assert os.listdir(home_dir) == ["keep"]


@pytest.mark.long
def test_previews_never_run_content(site, home_dir, page):
    script = "<svg onload='sessionStorage.clear()'><script>sessionStorage.clear()</script></svg>"
    cases = {
        "page.html": (script, script),
        "drawing.svg": (script, script),
        "false.png": (script, "cannot decode"),
        "binary": ("\0", "no preview"),
        "empty": ("", "is empty"),
        "long.log": (("x" * 999 + "\n") * 300, "showing the first 256 KiB"),
    }
    for name, (content, _) in cases.items():
        durably(home_dir / name, content.encode())
    page.browser.screenshot(home_dir / "true.png")
    page.sign_in(site.alice.token, f"files/{home_dir.name}")
    for name, (_, shown) in cases.items():
        page.click(f"Preview {name}")
        page.expect("#preview[open]", shown)
        assert page.browser.value("document.querySelectorAll('#preview-content * *').length") == 0
        page.answer("Close")
    page.click("Preview true.png")
    page.browser.wait("document.querySelector('#preview canvas')?.width === 1280")
    page.browser.screenshot(page.directory / "preview.png")
    assert page.browser.value("sessionStorage.length") == 1


@pytest.mark.long
def test_a_link_serves_one_file_until_it_expires_or_its_issuer_is_removed(site, home_dir, page):
    def get(href):
        return site.gateway.request(None, "GET", href)

    def issue(name, query=""):
        return site.gateway.request(user, "GET", f"/v1/fs/{home_dir.name}/{name}?op=link{query}")

    user = add_user(site.volume.data, "dave", 1003)
    for name in (MARKUP, "other"):
        durably(home_dir / name, b"shared")
    brief = issue("other", "&expires=1").json
    page.sign_in(user.token, f"files/{home_dir.name}")
    page.click(f"Share {MARKUP}")
    page.answer("Create link")
    page.expect("#share-note", "Expires")
    link = page.browser.value("document.querySelector('#share-link').value").removeprefix(site.gateway.url)
    assert (get(link).body, get(link).headers["content-type"]) == (b"shared", "application/octet-stream")
    moved = f"/link/{home_dir.name}/other?{link.partition('?')[2]}"
    for changed in (link[:-1], link.replace("expires=", "expires=0"), f"{link}&snapshot=daily", moved, "/link/x"):
        assert get(changed).status == 401
    assert (issue("other", "&expires=604801").status, issue("").status) == (400, 409)
    wait_until(lambda: time.time() > brief["expires"], "the link has expired")
    assert "has expired" in get(brief["href"]).json["detail"]

    other = issue("other").json["href"]
    (home_dir / "other").chmod(0o600)
    assert (get(other).status, issue("other").status) == (403, 403)
    (home_dir / "other").unlink()
    (home_dir / "other").symlink_to(MARKUP)
    assert get(other).status == 404
    site.volume.request("user rm", "dave", "--yes")
    assert get(link).status == 401
