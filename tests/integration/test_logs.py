"""The log of a real daemon, as a program reads it."""

import json

from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import dwd


def test_every_line_is_an_object(make_daemon: MakeDaemon) -> None:
    """With --log-format json: the start, what an operator asked with its request, and the end."""
    daemon = make_daemon("--bricks", "1", "--log-format", "json").start()
    assert dwd("brick", "weigh", "1", "2", "--data", daemon.data, "--json").code == 0
    assert dwd("scrub", "start", "--data", daemon.data, "--json").code == 0
    daemon.stop()
    said = [json.loads(line) for line in daemon.log().splitlines()]
    assert [one["event"] for one in said[:2]] == ["created a new, empty volume in %s", "serving volume %s from %s"]
    audits = {one["verb"]: one for one in said if "verb" in one}
    assert audits.keys() == {"brick weigh", "scrub start"}
    assert audits["brick weigh"]["outcome"] == "ok"
    assert len({one["request"] for one in audits.values()} - {""}) == 2
    assert said[-1]["event"] == "stopping"
    assert "request" not in said[-1]
