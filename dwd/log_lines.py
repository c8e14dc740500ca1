"""The log of a daemon or a mount: a line for people, or a JSON object, for each event; rate-limited, with request ids.

Rules: an event is what its call in the code says before anything is filled in, so lines can be counted and searched by
it; one event is written BURST times a minute at most, and then says how often it was not; what an audit says is never
left out. No file of a volume is named, and none of its bytes are told: whoever logs sees to that. One line is one
event: what a text has of line ends and other control characters is escaped.

The standard library's logging does it: structlog takes a third of a second of each start, as long as all else.
"""

import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, Literal, TextIO, TypeAlias

import attrs
import msgspec

from dwd.model.request_id import REQUEST_ID
from dwd.model.shown import shown_text

LogFormat: TypeAlias = Literal["console", "json"]
FIELDS: Final = "fields"  # of a record: what is said in JSON besides the sentence, by name
NEVER_DROPPED: Final = "never_dropped"  # of a record: it is no matter how many there are
BURST: Final = 20
PERIOD_S: Final = 60.0
EVENTS_MAX: Final = 1024  # that are counted at a time; the one that began first is forgotten
_ANY: Final = "%s"  # says nothing of the event: the code of a finding is it, or the text itself
_TEXT_MAX: Final = 80


@attrs.define
class _Window:
    """A minute of one event."""

    begun: float
    written: int = 0
    left_out: int = 0


class RateLimit(logging.Filter):
    """Leaves out what is repeated. The first line of the next minute says how much that was."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._now = now
        self._windows: dict[tuple[str, str], _Window] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether it is written."""
        if getattr(record, NEVER_DROPPED, False):
            return True
        key, now = (record.name, _event(record)), self._now()
        window = self._windows.get(key)
        if window is None or now - window.begun >= PERIOD_S:
            record.left_out = 0 if window is None else window.left_out
            self._windows.pop(key, None)
            self._windows[key] = window = _Window(now)
            if len(self._windows) > EVENTS_MAX:
                del self._windows[next(iter(self._windows))]
        if window.written >= BURST:
            window.left_out += 1
            return False
        window.written += 1
        return True


class ConsoleLines(logging.Formatter):
    """`time LEVEL text [request] (n like it left out)`."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - logging's name
        """One line; a trace follows it."""
        line = shown_text(super().formatMessage(record))
        request, left_out = REQUEST_ID.get(), _left_out(record)
        line += f" [request {request}]" if request else ""
        return line + (f" ({left_out} like it left out)" if left_out else "")


class JsonLines(logging.Formatter):
    """An object: time, level, logger, event, message; request, left_out, trace and own fields if there are any."""

    def format(self, record: logging.LogRecord) -> str:
        """One line."""
        said: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": _event(record),
            "message": record.getMessage(),
        }
        request, left_out = REQUEST_ID.get(), _left_out(record)
        if request:
            said["request"] = request
        if left_out:
            said["left_out"] = left_out
        if record.exc_info:
            said["trace"] = self.formatException(record.exc_info)
        said |= getattr(record, FIELDS, {})
        return msgspec.json.encode(_encodable(said)).decode()


def start_logging(form: LogFormat, stream: TextIO | None = None) -> None:
    """From now on this process logs so; None: to stderr."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonLines() if form == "json" else ConsoleLines())
    handler.addFilter(RateLimit())
    root = logging.getLogger()
    root.addHandler(handler)
    root.setLevel(logging.INFO)


def _event(record: logging.LogRecord) -> str:
    if record.msg != _ANY:
        return str(record.msg)
    return str(getattr(record, FIELDS, {}).get("code") or record.getMessage()[:_TEXT_MAX])


def _left_out(record: logging.LogRecord) -> int:
    return int(getattr(record, "left_out", 0))


def _encodable(said: dict[str, object]) -> dict[str, object]:
    """Text of any bytes: what is no Unicode is escaped."""
    return {
        name: value.encode("utf-8", "backslashreplace").decode() if isinstance(value, str) else value
        for name, value in said.items()
    }
