"""A headless Chromium, driven through the DevTools protocol over a pipe, without a driver or a port.

Console messages, log entries and policy violations are recorded for the test to inspect.
"""

import base64
import json
import os
import select
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.harness.time_limits import HANG_S

_REPLY_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.05
_CHUNK: Final = 1 << 16
_FLAGS: Final = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
    *("--hide-scrollbars", "--remote-debugging-pipe"),
)
_EVENTS: Final = frozenset({"Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded"})

Json = dict[str, Any]


class Navigated(AssertionError):
    """The page navigated while a command was in progress."""


class Browser:
    """One page in one browser, created by open_browser()."""

    def __init__(self, command_fd: int, reply_fd: int) -> None:
        self._command_fd = command_fd
        self._reply_fd = reply_fd
        self._received = b""
        self._calls = 0
        self._page: str | None = None
        self.messages: list[str] = []
        """Console messages and log entries of every level."""

    def begin(self) -> None:
        """Open a page and subscribe to its events."""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._page = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **parameters: object) -> Json:
        """Send a DevTools command and return its result."""
        self._calls += 1
        message: Json = {"id": self._calls, "method": method, "params": parameters}
        if self._page is not None:
            message["sessionId"] = self._page
        os.write(self._command_fd, json.dumps(message).encode() + b"\0")
        deadline = time.monotonic() + _REPLY_TIMEOUT_S
        while True:
            reply = self._read_message(deadline)
            if reply.get("id") == self._calls:
                if "navigated" in reply.get("error", {}).get("message", ""):
                    raise Navigated(reply)
                assert "error" not in reply, reply
                return dict(reply["result"])
            self._record_event(reply)

    def _read_message(self, deadline: float) -> Json:
        while b"\0" not in self._received:
            ready, _, _ = select.select([self._reply_fd], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, "the browser does not respond"
            chunk = os.read(self._reply_fd, _CHUNK)
            assert chunk, "the browser has exited"
            self._received += chunk
        raw, _, self._received = self._received.partition(b"\0")
        return dict(json.loads(raw))

    def _record_event(self, event: Json) -> None:
        if event.get("method") in _EVENTS:
            self.messages.append(json.dumps(event["params"]))

    # ---- user actions ----

    def open(self, address: str) -> None:
        """Navigate to an address and wait until the page has loaded."""
        self.call("Page.navigate", url=address)
        self.wait("document.readyState === 'complete'")

    def key(self, name: str, code: int) -> None:
        """Press a key."""
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=name, code=name, windowsVirtualKeyCode=code)

    def emulate(self, width: int, height: int, scheme: str) -> None:
        """Set the viewport size and the preferred color scheme."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def screenshot(self, path: Path) -> None:
        """Save a screenshot of the whole page."""
        size = self.call("Page.getLayoutMetrics")["cssContentSize"]
        clip = {"x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1}
        capture = self.call("Page.captureScreenshot", format="png", clip=clip, captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(capture["data"]))

    # ---- queries ----

    def value(self, expression: str) -> Any:
        """Evaluate a JavaScript expression in the page, awaiting it if it is a promise."""
        evaluation = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in evaluation, evaluation
        return evaluation["result"].get("value")

    def text(self, selector: str) -> str:
        """Return the visible text of an element."""
        return str(self.value(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def wait(self, expression: str, within_s: float = HANG_S) -> float:
        """Wait until an expression is true, and return the elapsed seconds."""
        started = time.monotonic()
        while not self._is_true(expression):
            assert time.monotonic() - started < within_s, (
                f"still false after {within_s:g} s: {expression}\n{self.text('body')}"
            )
            time.sleep(_POLL_S)
        return time.monotonic() - started

    def _is_true(self, expression: str) -> bool:
        try:
            return bool(self.value(f"Boolean({expression})"))
        except Navigated:
            return False


@contextmanager
def open_browser(profile: Path) -> Iterator[Browser]:
    """Run Chromium with a fresh profile."""
    executable = shutil.which("chromium")
    assert executable is not None, "scripts/setup --tests installs it"
    child_in, parent_out = os.pipe()
    parent_in, child_out = os.pipe()
    command = [executable, *_FLAGS, f"--user-data-dir={profile}", "about:blank"]
    # Chromium expects the pipes as descriptors 3 and 4.
    script = f'exec "$@" 3<&{child_in} 4>&{child_out}'
    process = subprocess.Popen(
        ["bash", "-c", script, "bash", *command],
        pass_fds=(child_in, child_out),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    for child_fd in (child_in, child_out):
        os.close(child_fd)
    browser = Browser(parent_out, parent_in)
    try:
        browser.begin()
        yield browser
    finally:
        for parent_fd in (parent_out, parent_in):
            os.close(parent_fd)
        _wait_or_kill(process)


def _wait_or_kill(process: subprocess.Popen[bytes]) -> None:
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
