"""Conflicts between two real regions, resolved in Chromium through a gateway."""

import os
import time

import pytest

from tests.browser.chromium import open_browser
from tests.browser.gateway_page import GatewayPage
from tests.gateway.conftest import gateways
from tests.gateway.harness import add_user
from tests.mount.volume import durably, wait_until
from tests.regions.features import enable_active_active
from tests.regions.sites import wait_until_same

__all__ = ["gateways"]
pytestmark = [pytest.mark.mount, pytest.mark.slow]

ODD = os.fsdecode(b"<b>\xff\\ 100%.txt")
NAMES = ("winner.txt", "both.txt", "merged.txt", ODD)


def make_conflicts(two):
    """Write each of NAMES in both regions while they are disconnected, and delete a file that the other changes."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    for name in (ODD, "deleted.txt"):
        durably(primary_mount / name, b"first\n")
    enable_active_active(two)
    wait_until_same(primary_mount, secondary_mount, 60)
    for site in two:
        site.wire.sever()
    (primary_mount / "deleted.txt").unlink()
    for name in NAMES:
        durably(primary_mount / name, b"title\nfrom home\n")
    time.sleep(0.01)  # the later change wins
    for name in (*NAMES, "deleted.txt"):
        durably(secondary_mount / name, b"title\nfrom away\n")
    for site in two:
        site.wire.repair()
    wait_until(lambda: len(primary.request("conflict ls")["conflicts"]) == 5, "the conflicts are listed", 60)
    wait_until_same(primary_mount, secondary_mount, 60)
    return primary_mount, secondary_mount


def card(page, name):
    """Return the selector of the conflict whose title contains a name."""
    page.expect("#conflict-list", name)
    titles = page.browser.value("[...document.querySelectorAll('.conflict h3')].map((one) => one.textContent)")
    return f".conflict:nth-child({next(position for position, title in enumerate(titles, 1) if name in title)})"


def check_read_only(page, odd):
    page.expect("#conflicts", "5 unresolved conflicts. Comparing and resolving them requires the role admin")
    assert page.browser.value("document.querySelectorAll('.conflict .controls button').length") == 0
    call = f"api.admin('conflict resolve', {{conflict: '{odd['id']}', keep: 'loser'}})"
    assert page.browser.value(f"import('./api.js').then((api) => {call}).catch((error) => error.status)") == 403
    assert page.download(odd["kept"]["path"])[1] == b"title\nfrom home\n"


def discard_a_branch(page, primary):
    branch = primary.data / "unshipped/realm-1-epoch-1-region-2"  # as a failover leaves it
    branch.mkdir(parents=True)
    (branch / "unsent.txt").write_bytes(b"unsent")
    page.click("Refresh")
    page.expect(".conflict", "copy the files you need")
    page.browser.screenshot(page.directory / "branch.png")
    page.click("Discard branch")
    page.answer("Discard branch")
    page.expect("#conflicts", "No unresolved conflicts")
    assert not branch.exists()


@pytest.mark.long
def test_conflicts_are_resolved_by_an_administrator_only(two, gateways, tmp_path):
    primary = two[0]
    primary_mount, secondary_mount = make_conflicts(two)
    gateway = gateways(primary.data)
    operator = add_user(primary.data, "olga", 1000, "--role", "operator")
    admin = add_user(primary.data, "root", 0, "--role", "admin")
    odd = next(row for row in primary.request("conflict ls")["conflicts"] if "<b>" in row["kept"]["path"])
    with open_browser(tmp_path / "profile") as browser:
        page = GatewayPage(browser, gateway.url, tmp_path)
        page.sign_in(operator.token, "conflicts")
        check_read_only(page, odd)

        page.sign_in(admin.token)
        page.upload({"result.txt": b"merged\n"})
        page.expect("#notice", "Uploaded 1 file")
        page.click("Conflicts")
        page.click("Compare", card(page, "<b>"))
        page.expect(".diff", "-from away\n+from home")
        page.check_appearance("conflicts")
        page.click("Keep winner", card(page, "<b>"))
        page.expect("#dialog", "permanently delete")
        browser.screenshot(tmp_path / "dialog.png")
        page.answer("Cancel")
        page.click("Use another file", card(page, "merged.txt"))
        page.answer("Continue", "/nosuch")
        page.expect("#error", "no such file in the volume")
        page.click("Use another file", card(page, "merged.txt"))
        page.answer("Continue", "/result.txt")
        page.answer("Use this file")
        choices = {"<b>": "Keep loser", "winner.txt": "Keep winner", "both.txt": "Keep both", "deleted": "Keep file"}
        for done, (name, choice) in enumerate(choices.items()):
            page.expect("#conflicts-summary", f"{4 - done} unresolved")
            page.click(choice, card(page, name))
            page.answer(choice)
        page.expect("#conflicts", "No unresolved conflicts")

        discard_a_branch(page, primary)
        assert page.script_errors() == []

    contents = {path: entry[-1] for path, entry in wait_until_same(primary_mount, secondary_mount, 60).items()}
    assert contents.pop(ODD) == b"title\nfrom home\n"
    assert contents.pop("merged.txt") == b"merged\n"
    assert [contents.pop(name) for name in ("winner.txt", "both.txt", "deleted.txt")] == [b"title\nfrom away\n"] * 3
    assert [(name[:4], content) for name, content in contents.items()] == [("both", b"title\nfrom home\n")]
