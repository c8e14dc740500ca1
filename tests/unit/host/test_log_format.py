"""Lines of the log: one event each, not too many of one, for people or for programs."""

import io
import json
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from dwd.host import log_format
from dwd.host.log_format import BURST, EVENTS_MAX, FIELDS, NEVER_DROPPED, ConsoleFormatter, JsonFormatter, RateLimit
from dwd.model.request_id import REQUEST_ID


class Log:
    """A logger of its own, and a clock that a test moves."""

    def __init__(self, lines: logging.Formatter) -> None:
        self.now = 0.0
        self.stream = io.StringIO()
        self.limit = RateLimit(lambda: self.now)
        self.logger = logging.Logger("dwd.test")  # noqa: LOG001 - one that no other test has
        handler = logging.StreamHandler(self.stream)
        handler.setFormatter(lines)
        handler.addFilter(self.limit)
        self.logger.addHandler(handler)

    @property
    def lines(self) -> list[str]:
        """What was written."""
        return self.stream.getvalue().splitlines()

    @property
    def objects(self) -> list[dict[str, Any]]:
        """The same, read by a program."""
        return [json.loads(line) for line in self.lines]


@pytest.fixture
def request_id() -> Iterator[str]:
    """Somebody has asked for something."""
    token = REQUEST_ID.set("c0ffee")
    yield "c0ffee"
    REQUEST_ID.reset(token)


def test_an_object_for_each_event(request_id: str) -> None:
    """The event is what the code says, whatever is filled in; a record's own fields are there by name."""
    log = Log(JsonFormatter())
    log.logger.warning("brick %d is away: %s", 3, "gone", extra={FIELDS: {"brick": 3}})
    (said,) = log.objects
    assert said.pop("time").endswith("+00:00")
    assert said == {
        "level": "warning", "logger": "dwd.test", "event": "brick %d is away: %s", "message": "brick 3 is away: gone",
        "request": request_id, "brick": 3,
    }  # fmt: skip


def test_a_trace_is_in_its_object() -> None:
    """A bug is one line, too."""
    log = Log(JsonFormatter())
    try:
        int("two\nlines")
    except ValueError:
        log.logger.exception("it failed")
    (said,) = log.objects
    assert "ValueError: invalid literal" in said["trace"]


@pytest.mark.parametrize("text", ["a\nERROR forged", "\x1b[2J", "\udcff", "\u202e"])
def test_no_text_makes_two_lines(text: str) -> None:
    """Line ends, colours and bytes that are no Unicode are escaped."""
    for lines in (ConsoleFormatter(), JsonFormatter()):
        log = Log(lines)
        log.logger.info("it said %s", text)
        assert len(log.lines) == 1
        assert log.lines[0].isprintable() or isinstance(lines, JsonFormatter)
        assert "\x1b" not in log.lines[0]


def test_a_line_for_people(request_id: str) -> None:
    """Time, level, text, and whose request it is of."""
    log = Log(ConsoleFormatter())
    log.logger.error("no room")
    assert log.lines[0].endswith(f" ERROR no room [request {request_id}]")


def test_what_is_repeated_is_left_out() -> None:
    """So many a minute of one event; the next minute says how many there were, and others are not held up by it."""
    log = Log(JsonFormatter())
    for number in range(BURST + 5):
        log.logger.info("peer %d is away", number)
    log.logger.info("something else")
    assert len(log.lines) == BURST + 1
    log.now += log_format.PERIOD_S
    log.logger.info("peer %d is away", 1)
    assert (len(log.lines), log.objects[-1]["left_out"]) == (BURST + 2, 5)
    log.logger.info("peer %d is away", 1)
    assert "left_out" not in log.objects[-1]


def test_texts_without_a_template_are_events_of_their_own() -> None:
    """A problem that is told as it is does not hide another."""
    log = Log(ConsoleFormatter())
    for number in range(BURST + 5):
        log.logger.info("%s", f"problem {number}")
    assert len(log.lines) == BURST + 5


def test_what_must_be_told_is() -> None:
    """An audit has every call, however many there are."""
    log = Log(ConsoleFormatter())
    for number in range(3 * BURST):
        log.logger.info("audit %d", number, extra={NEVER_DROPPED: True})
    assert len(log.lines) == 3 * BURST


def test_counting_is_bounded() -> None:
    """However many events there are, so many are remembered."""
    log = Log(ConsoleFormatter())
    for number in range(2 * EVENTS_MAX):
        log.logger.info("%s", f"problem {number}")
    assert len(log.limit._windows) == EVENTS_MAX
