"""The dashboard's alerts, error budgets and usage by directory in a real browser."""

import os

import pytest
import trio

from dwd.model.errors import NotPermitted
from dwd.servers.web.http import HttpRequest
from dwd.servers.web.usage import UsageView
from tests.browser.page import login_url, violations, visit
from tests.mount.volume import durably

HOSTILE = os.fsdecode(b"<img src=x onerror=alert(1)> %41\\ \xff")


@pytest.mark.mount
@pytest.mark.slow
def test_alerts_budgets_and_usage(volumes, browser):
    volume = volumes()
    top = volume.mount("--tier", "enterprise")
    (top / HOSTILE / "inner").mkdir(parents=True)
    (top / "small").mkdir()
    durably(top / HOSTILE / "inner/file", bytes(3 << 20))
    volume.request(
        "alert rule set", "has-files", "--metric", "dwfs_volume_available_bytes", "--when", "> 1", "--for", "0"
    )
    browser.open(login_url(volume.data))
    visit(browser, "alerts")

    def wait(selector, text):
        browser.wait(f"document.querySelector({selector!r})?.innerText.includes({text!r})")

    wait("#alerts", "has-files")
    (alert,) = (row for row in volume.request("alert ls", check=False)["alerts"] if row["rule"] == "has-files")
    volume.request("alert ack", alert["id"])
    wait("#alerts", "acknowledged")
    visit(browser, "performance")
    wait("#budgets", "% spent")
    assert "99.9%" in browser.text("#budgets")

    visit(browser, "storage")
    wait("#usage-about", "Not measured yet")
    browser.value("document.querySelector('#usage-measure').click()")
    wait("#usage tbody tr", "3.0 MiB")
    assert "/<img src=x" in browser.text("#usage tbody tr")
    assert browser.value("document.images.length") == 0
    for size, scheme in (((1280, 900), "light"), ((390, 844), "dark")):
        browser.emulate(*size, scheme)
        assert violations(browser) == []
    browser.value("document.querySelector('#usage button').click()")
    wait("#usage", "/inner")
    browser.value("document.querySelector('#usage-up').click()")
    wait("#usage", "/small")
    assert "dashboard" in {record["via"] for record in volume.request("audit ls", "--action", "usage")["records"]}


@pytest.mark.parametrize(("caller", "is_guarded"), [("uid:1000", False), ("uid:0", True)])
def test_usage_is_refused_to_viewers_and_under_a_guard(caller, is_guarded):
    def guard(_):
        raise NotPermitted("hipaa")

    events = []
    view = UsageView(pytest.fail, {"uid:0"}, [guard] * is_guarded, events.append)
    assert b'"error"' in trio.run(view.handle, HttpRequest("/ui/usage", {}, "POST"), caller).body
    assert [(event.user, event.outcome) for event in events] == [(caller, "not-permitted")]
