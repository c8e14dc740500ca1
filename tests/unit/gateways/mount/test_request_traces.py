"""A failure can be followed from the mount's log to the daemon's, and to its trace."""

import errno
import logging

import pytest

from dwd.gateways.mount.request_traces import RequestTraces
from dwd.host.log_format import ConsoleFormatter
from dwd.host.wall_clock import SystemClock
from dwd.model.errors import NamespaceRefusal, SegmentLost
from dwd.runtime.tracing import Tracing
from dwd.wire import messages as wire
from dwfs.client.replies import failure_of


@pytest.mark.parametrize("context", [b"", bytes(range(24))])
def test_a_failure_has_one_id(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, context: bytes
) -> None:
    """Whether it was drawn or not; an answer of POSIX is none."""
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(caplog.handler, "formatter", ConsoleFormatter())
    tracing = Tracing(SystemClock(), wire.TracingPolicy(0.0, 1.0), "node")
    traces = RequestTraces(tracing, lambda: bytes(16))
    traces.failed(6, NamespaceRefusal(errno.ENOENT))
    assert not caplog.text
    traces.came(7, wire.Barrier(), context)
    reply = traces.failed(7, SegmentLost("gone"))
    traces.answered(7, reply)
    (held,) = tracing._batch()
    for told in (caplog.text, str(failure_of(reply))):
        assert f"[request {held.span.trace.hex()}]" in told
