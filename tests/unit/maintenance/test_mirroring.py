"""When the mirrors are looked at, and with what in mind; what is done then is in tests/unit/adapters."""

from pathlib import Path
from unittest.mock import Mock, call

import pytest
import trio
import trio.testing

from dwd.maintenance.mirroring import MirrorMaintainer
from dwd.model.ids import SegmentId
from dwd.model.protection import Protection
from dwd.ports import MirrorPlan, Mirrors
from dwd.statemachine.schema.commands import RecordScrub, SetPolicy
from tests.unit.fixtures.plant import Plant, without_thread


@pytest.fixture
def mirrors(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Of which nothing is to be done, and which need no thread: a clock that jumps would not wait for one."""
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    return Mock(Mirrors, survey=Mock(return_value=MirrorPlan()), verify=Mock(return_value=[]))


@pytest.mark.parametrize("leads", [True, False])
async def test_a_follower_verifies_when_a_scrub_has_ended(
    tmp_path: Path, mirrors: Mock, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock, *, leads: bool
) -> None:
    """Once for each pass; the leader has done so as a part of it."""
    plant = Plant(tmp_path, bricks=0)
    nursery.start_soon(MirrorMaintainer(Mock(leads=leads), plant.state, mirrors).run)
    for finished, passes in ((0, 0), (7, 1), (0, 1), (9, 2)):
        plant.do(RecordScrub(1, SegmentId(0), finished, 0, 0, 0))
        await trio.sleep(10)
        assert mirrors.verify.call_args_list == [call(mend=True)] * (0 if leads else passes)


async def test_the_strongest_policy_says_how_many_there_are(
    tmp_path: Path, mirrors: Mock, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """From the first look on, or a restart would end mirrors; more at the next turn, and fewer in a while."""
    plant = Plant(tmp_path, bricks=0)
    first, second = plant.make(b"first"), plant.make(b"second")
    plant.do(SetPolicy(first, Protection(6, 3)))
    plant.state.policies_set = 0
    nursery.start_soon(MirrorMaintainer(Mock(), plant.state, mirrors).run)
    await trio.sleep(1)
    assert mirrors.survey.call_args_list == [call(3)]
    plant.do(SetPolicy(second, Protection(8, 4)))
    await trio.sleep(2)
    assert mirrors.survey.call_args == call(4)
    plant.do(SetPolicy(second, None))
    await trio.sleep(604)
    assert mirrors.survey.call_args == call(3)
