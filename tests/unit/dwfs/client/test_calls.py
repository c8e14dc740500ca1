"""How long a call waits for its answer; the rule is that of test_silence.py."""

import pytest
import trio
from trio.testing import MockClock

from dwd.wire.messages import Acknowledged, Barrier
from dwfs.client.calls import Call, Calls
from dwfs.client.timeout_policy import TimeoutPolicy

_TIMEOUT_S = 30.0


def _add(calls: Calls) -> tuple[Call, float]:
    call = calls.add(Barrier(), (), patient=False)
    return call, call.deadline - trio.current_time()


async def test_after_a_silence_nobody_waits_for_as_long_again(autojump_clock: MockClock) -> None:
    """A call was given up, nothing was heard all its time: those behind it wait a little, until there is an answer."""
    calls = Calls(TimeoutPolicy(_TIMEOUT_S))
    first, _ = _add(calls)
    await trio.sleep(_TIMEOUT_S)
    assert calls.overdue(trio.current_time()) == [first]
    later, patience = _add(calls)
    waiting, _ = _add(calls)
    patient = calls.add(Barrier(), (), patient=True)
    assert patience == pytest.approx(2)
    assert calls.answer(later.correlation, Acknowledged(), memoryview(b""))
    assert _add(calls)[1] == pytest.approx(_TIMEOUT_S)
    assert waiting.deadline == pytest.approx(trio.current_time() + _TIMEOUT_S), "the daemon lives"
    assert patient.deadline == float("inf")


async def test_one_that_takes_long_is_no_silence(autojump_clock: MockClock) -> None:
    """Others were answered meanwhile, so the daemon lives: whoever comes has the whole bound."""
    calls = Calls(TimeoutPolicy(_TIMEOUT_S))
    first, _ = _add(calls)
    other, _ = _add(calls)
    calls.answer(other.correlation, Acknowledged(), memoryview(b""))
    await trio.sleep(_TIMEOUT_S)
    assert calls.overdue(trio.current_time()) == [first]
    assert _add(calls)[1] == pytest.approx(_TIMEOUT_S)
