"""A real browser without a window, told what to do over a pipe (the DevTools protocol): no driver between, no port.

Rules: what it has to say against a page (console, log, policy) is kept as it comes, for the test to look at.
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

_ANSWER_S_MAX: Final = 30.0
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
    """The page was loaded anew while it was asked."""


class Browser:
    """One page of one browser. Made by open_browser()."""

    def __init__(self, commands: int, answers: int) -> None:
        self._commands = commands
        self._answers = answers
        self._received = b""
        self._calls = 0
        self._page: str | None = None
        self.said: list[str] = []
        """What the console and the log got, whatever its level."""

    def begin(self) -> None:
        """Open a page, and hear what is said of it."""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._page = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **parameters: object) -> Json:
        """Have it do something, and wait until it is done."""
        self._calls += 1
        message: Json = {"id": self._calls, "method": method, "params": parameters}
        if self._page is not None:
            message["sessionId"] = self._page
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        deadline = time.monotonic() + _ANSWER_S_MAX
        while True:
            answer = self._next(deadline)
            if answer.get("id") == self._calls:
                if "navigated" in answer.get("error", {}).get("message", ""):
                    raise Navigated(answer)
                assert "error" not in answer, answer
                return dict(answer["result"])
            self._note(answer)

    def _next(self, deadline: float) -> Json:
        while b"\0" not in self._received:
            ready, _, _ = select.select([self._answers], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, "the browser does not answer"
            chunk = os.read(self._answers, _CHUNK)
            assert chunk, "the browser has ended"
            self._received += chunk
        raw, _, self._received = self._received.partition(b"\0")
        return dict(json.loads(raw))

    def _note(self, event: Json) -> None:
        if event.get("method") in _EVENTS:
            self.said.append(json.dumps(event["params"]))

    # ---- what a person does ----

    def open(self, address: str) -> None:
        """Go there."""
        self.call("Page.navigate", url=address)
        self.wait("document.readyState === 'complete'")

    def key(self, name: str, code: int) -> None:
        """Press a key."""
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=name, code=name, windowsVirtualKeyCode=code)

    def look(self, width: int, height: int, scheme: str) -> None:
        """Be so large, and prefer light or dark."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def picture(self, path: Path) -> None:
        """All of the page."""
        size = self.call("Page.getLayoutMetrics")["cssContentSize"]
        clip = {"x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1}
        taken = self.call("Page.captureScreenshot", format="png", clip=clip, captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(taken["data"]))

    # ---- what a test asks ----

    def value(self, expression: str) -> Any:
        """What an expression of the page comes to; a promise is waited for."""
        done = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in done, done
        return done["result"].get("value")

    def text(self, selector: str) -> str:
        """What a person reads in some element."""
        return str(self.value(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def wait(self, expression: str, within_s: float = 20.0) -> float:
        """Until it is true; the seconds that it took."""
        begun = time.monotonic()
        while not self._is_true(expression):
            assert time.monotonic() - begun < within_s, (
                f"not so within {within_s:g} s: {expression}\n{self.text('body')}"
            )
            time.sleep(_POLL_S)
        return time.monotonic() - begun

    def _is_true(self, expression: str) -> bool:
        try:
            return bool(self.value(f"Boolean({expression})"))
        except Navigated:
            return False


@contextmanager
def open_browser(profile: Path) -> Iterator[Browser]:
    """Start it with a fresh profile, and end it."""
    found = shutil.which("chromium")
    assert found is not None, "scripts/setup --tests installs it"
    theirs_in, ours_out = os.pipe()
    ours_in, theirs_out = os.pipe()
    command = [found, *_FLAGS, f"--user-data-dir={profile}", "about:blank"]
    # It talks over its descriptors 3 and 4, whatever numbers they have here.
    script = f'exec "$@" 3<&{theirs_in} 4>&{theirs_out}'
    process = subprocess.Popen(
        ["bash", "-c", script, "bash", *command],
        pass_fds=(theirs_in, theirs_out),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    for theirs in (theirs_in, theirs_out):
        os.close(theirs)
    browser = Browser(ours_out, ours_in)
    try:
        browser.begin()
        yield browser
    finally:
        for ours in (ours_out, ours_in):
            os.close(ours)
        _end(process)


def _end(process: subprocess.Popen[bytes]) -> None:
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
