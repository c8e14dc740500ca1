"""The dashboard's security view in a real browser."""

import json
import os

import pytest

from tests.browser.page import login_url, violations, visit
from tests.gateway.harness import add_user
from tests.harness.ports import free_port
from tests.mount.volume import durably, dwd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

HOSTILE = "<img src=x onerror=alert(1)>"


def test_the_security_view_shows_controls_and_findings_without_private_details(volumes, browser):
    volume, port = volumes(), free_port()
    (key := volume.root / "readable-key").write_text(os.urandom(32).hex())
    key.chmod(0o644)
    volume.announce("rules that|sink|carol|key")
    dwd("serve", "--data", volume.data, "--key-file", key, "--background")
    volume.mount()
    browser.open(login_url(volume.data))
    visit(browser, "security")
    browser.wait("document.querySelector('#security-rules').innerText === 'No audit has run.'")

    add_user(volume.data, "carol", 1000, "--role", "admin")
    durably(volume.path / "file")
    volume.request("retention hold", "/file")
    volume.request("audit sink add", "soc", f"tcp://127.0.0.1:{port}")
    wait_until(lambda: volume.request("audit sink ls")["sinks"][0]["problem"], "the sink fails")
    volume.request("security audit", "--skip", "installed-files", check=False)
    browser.wait("document.querySelector('#security-rules').innerText.includes('key-permissions')")
    controls = browser.text("#security-controls")
    for text in ("key age", "anchored", "0 failures", "SIEM sink soc", "behind", "legal holds: 1", "1 skipped"):
        assert text in controls
    assert "key-permissions" in browser.text("#security-rules tbody tr")
    assert "chmod 600" in browser.text("#security-rules code")
    for size, scheme in (((1280, 900), "light"), ((390, 844), "dark")):
        browser.emulate(*size, scheme)
        assert violations(browser) == []

    overview = volume.request("top")
    assert "DWFS_PRIVILEGE_CHANGED" in json.dumps(overview)
    for reserved in ("carol", "readable-key", f":{port}"):
        assert reserved not in json.dumps(overview)

    row = {"subject": "hipaa profile", "ok": False, "last_success": None, "detail": HOSTILE}
    overview["data_protection"].append(row)
    shown = browser.value(
        f"import('./security.js').then((view) => {{ view.showSecurity({json.dumps(overview)});"
        "return [document.querySelector('#security-controls').innerText, document.images.length]; })"
    )
    assert ("hipaa profile\nnot met" in shown[0], HOSTILE in shown[0], shown[1]) == (True, True, 0)
