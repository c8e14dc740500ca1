"""The console's actions: who may run them, and their effect from a node that is not the leader."""

import json
import os
import shutil
import urllib.error
import urllib.request
from urllib.parse import quote

import pytest

from tests.browser.gateway_page import GatewayPage
from tests.browser.page import login_url, violations, visit
from tests.cluster.conftest import clusters
from tests.gateway.harness import add_user
from tests.mount.volume import durably, dwd, wait_until

__all__ = ["clusters"]
pytestmark = [pytest.mark.mount, pytest.mark.slow]

PAGES = ("overview", "storage", "performance", "protection", "access", "security", "alerts")


def test_a_change_needs_a_session_a_role_and_a_confirmation(volumes):
    volume = volumes()
    dwd("serve", "--data", volume.data, "--bricks", "1", "--background")
    volume.announce("ann|vic")
    admin = add_user(volume.data, "ann", 1000, "--role", "admin")
    viewer = add_user(volume.data, "vic", 1001, "--role", "viewer")
    root, _, word = login_url(volume.data).partition("#")

    def post(path, headers):
        return urllib.request.urlopen(urllib.request.Request(root + path, headers=headers, method="POST"))

    with post("login", {"x-dwfs-login": word}) as response:
        cookie = response.headers["set-cookie"].partition(";")[0]

    def outcome(command="snapshot create", arguments='{"name": "one"}', token=admin.token, **changed):
        headers = {"cookie": cookie, "authorization": token and f"Bearer {token}", "x_dwfs_confirmed": "yes"}
        headers |= {"x_dwfs_command": command, "x_dwfs_arguments": quote(arguments), **changed}
        try:
            with post("command", {name.replace("_", "-"): value for name, value in headers.items()}) as reply:
                return json.load(reply).get("error", {"code": "ok"})["code"]
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    assert outcome(token="") == outcome(token=viewer.token) == outcome("user ls", "{}", "") == "not-permitted"
    assert outcome(token="wrong\xff") == "unauthenticated"
    assert outcome(cookie="") == outcome(sec_fetch_site="same-site") == 401
    assert outcome(x_dwfs_confirmed="") == outcome("stop", "{}") == outcome(arguments="[") == "bad-request"
    assert outcome("brick replace", '{"id": 1, "folder": "relative"}') == "invalid-input"
    assert outcome("brick replace", '{"id": 1, "folder": "/new", "node": "other"}') == "not-found"
    assert outcome() == outcome("snapshot ls", "{}", "") == "ok"
    records = volume.request("audit ls", "--action", "snapshot create")["records"]
    assert sorted((row["user"], row["via"], row["outcome"]) for row in records) == [
        ("ann", "dashboard", "ok"),
        ("vic", "dashboard", "not-permitted"),
    ]
    assert (outcome("user rm", '{"name": "ann"}'), outcome()) == ("ok", "unauthenticated")


@pytest.mark.long
def test_a_cluster_is_operated_from_a_follower(clusters, browser, tmp_path):
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    local, remote = (machine for machine in cluster.machines if machine is not leader)
    top = local.mount()
    (top / "team").mkdir()
    durably(top / "team/file", os.urandom(3 << 20))
    local.request("quota set", "/team", "--bytes", "10M")
    page = GatewayPage(browser, "", tmp_path)
    browser.open(login_url(local.data))
    page.expect("#tiles", "nothing to repair")  # which only the leader knows

    visit(browser, "protection")
    page.click("Take snapshot")
    submit(page, "Sign in", token=add_user(local.data, "ann", 1000, "--role", "admin").token)
    submit(page, "Take snapshot", name="a/b")
    browser.wait("document.querySelector('dialog .bad').innerText")
    submit(page, "Take snapshot", name="before-upgrade")
    page.expect("#snapshots", "before-upgrade")
    restore_from_trash(page, local)
    manage_users(page)

    remote.bricks[0].rename(cluster.root / "gone")
    visit(browser, "alerts")
    browser.wait("document.querySelector('[data-key=DWFS_BRICK_MISSING] button')", 120)
    check_appearance(browser, tmp_path)
    assert browser.text("main").count("DWFS_BRICK_MISSING") == 1
    page.click("Acknowledge DWFS_BRICK_MISSING")
    submit(page, "Acknowledge", comment="disk ordered")
    page.expect("[data-key=DWFS_BRICK_MISSING]", "acknowledged")
    replace_brick(page, remote, cluster.root / "new")
    page.expect("#quotas", "3.0 MiB of 10.0 MiB")
    audited = {row["action"] for row in local.request("audit ls", "--user", "ann")["records"]}
    assert {"login", "snapshot create", "user add", "user rm", "alert ack", "trash restore", "brick replace"} <= audited
    page.click("Sign out")
    visit(browser, "access")
    page.expect("#users", "Sign in to see")
    assert (browser.value("sessionStorage.length"), browser.messages) == (0, [])


@pytest.mark.long
def test_a_dormant_node_is_shown_and_its_brick_replaced(clusters, browser, tmp_path):
    cluster = clusters()
    cluster.begin(5)
    local, dormant = cluster.grow(), cluster.grow()
    page = GatewayPage(browser, "", tmp_path)
    browser.open(login_url(local.data))
    page.expect("#topology [data-state=dormant]", dormant.name)
    browser.screenshot(tmp_path / "dormant.png")
    page.click("Sign in")
    submit(page, "Sign in", token=add_user(local.data, "ann", 1000, "--role", "admin").token)
    browser.wait("document.querySelectorAll('#topology [data-state=dormant] .brick[data-level=ok]').length === 2", 60)
    dormant.bricks[0].rename(cluster.root / "gone")
    replace_brick(page, dormant, cluster.root / "new")


def submit(page, label, **values):
    for name, value in values.items():
        page.type(f"dialog [name={name}]", value)
    page.answer(label)


def restore_from_trash(page, machine):
    page.click("Set period")
    submit(page, "Set period", days="2")
    page.expect("#trash-about", "kept for 2 days")
    for name in ("drafts", "reports"):
        (machine.path / name).mkdir()
        durably(machine.path / name / "file", b"needed")
        shutil.rmtree(machine.path / name)
    wait_until(lambda: machine.request("trash status")["inodes"] == 4, "both trees are in the trash")
    page.click("Search")
    page.click("Restore /reports")
    page.answer("Restore")
    page.expect("#notice", "Restored 1 file")
    page.type("#trash-path", "drafts")
    page.click("Search")
    page.click("Restore /drafts/file")
    submit(page, "Restore", to="/saved")
    page.expect("#notice", "to /saved")
    assert (machine.path / "reports/file").read_bytes() == (machine.path / "saved").read_bytes() == b"needed"


def manage_users(page):
    visit(page.browser, "access")
    page.click("Add user")
    page.browser.screenshot(page.directory / "dialog.png")
    submit(page, "Add user", name="bob", uid="1001")
    page.browser.wait("document.querySelector('dialog [name=token]')?.value.startsWith('dwfs_')")
    page.answer("Close")
    page.click("Remove bob")
    page.answer("Cancel")
    page.click("New credential bob")
    page.answer("Create")
    page.answer("Close")
    page.expect("#users [data-key=bob]", "2 valid")
    page.click("Revoke bob")
    page.answer("Revoke")
    page.expect("#users [data-key=bob]", "1 valid")
    page.click("Remove bob")
    page.answer("Remove")
    page.browser.wait("!document.querySelector('#users [data-key=bob]')")


def replace_brick(page, owner, directory):
    visit(page.browser, "storage")
    page.browser.wait("document.querySelector('#bricks .chip[data-level=error]')", 60)
    page.click(f"Replace brick {page.browser.text('#bricks td')}")
    submit(page, "Continue", folder=str(directory))
    page.expect("dialog", "will no longer be used")
    assert not directory.exists()
    page.answer("Replace")
    page.expect("#notice", "Replaced brick")
    assert (str(directory), "online") in {(row["path"], row["state"]) for row in owner.request("brick ls")["bricks"]}


def check_appearance(browser, directory):
    for name in PAGES:
        visit(browser, name)
        browser.wait("!document.querySelector('main').innerText.includes('Loading')")
        for width, scheme in ((390, "light"), (1280, "dark"), (1280, "light")):
            browser.emulate(width, 720, scheme)
            browser.screenshot(directory / f"{name}-{width}-{scheme}.png")
            assert violations(browser) == []
            assert browser.value("document.documentElement.scrollWidth") <= width
        assert not [raw for raw in ("`", "undefined", "NaN", "null") if raw in browser.text("main")]
