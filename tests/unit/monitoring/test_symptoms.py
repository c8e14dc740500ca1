"""What a person reads of a brick: what is wrong with it, why, and what to type."""

import pytest
from msgspec.structs import replace

from dwd.files.space import AvailableSpace
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.monitoring.symptoms import brick_symptoms, domain_symptoms, healing_symptoms, room_symptoms
from dwd.wire.admin.overview import Forecast
from dwd.wire.admin.reports import BrickStatus, HealingStatus


def _text(**changed: str) -> str:
    fields = {"path": "/disks/two", "state": "missing", "evidence": "", "standing": "active"} | changed
    (symptom,) = brick_symptoms([BrickStatus(id=2, total=0, free=0, **fields)])  # type: ignore[arg-type]
    assert symptom.subject == "brick 2"
    return symptom.text


def test_a_brick_is_named_once_with_what_to_type() -> None:
    """The evidence of a disk begins with where it is: that was said."""
    evidence = "brick /disks/two: there is no such folder; mount its disk"
    assert _text(evidence=evidence) == (
        "brick 2 (/disks/two) is missing: there is no such folder; mount its disk; "
        "if it is lost, run `dwd brick replace 2 DIR`"
    )


def test_what_cannot_be_read_is_not_said_to_be_healed() -> None:
    """It is told once, as what it is."""
    nothing = dict.fromkeys(("degraded", "zero_margin", "lost", "at_fallback", "waiting", "bytes_left"), 0)
    healing = HealingStatus(state="waiting", seconds_left=None, **nothing | {"degraded": 7, "lost": 7})  # type: ignore[arg-type]
    assert [(one.code.name, one.count) for one in healing_symptoms(healing)] == [("DWFS_SEGMENTS_LOST", 7)]
    healing = replace(healing, degraded=9)
    assert [(one.code.name, one.count) for one in healing_symptoms(healing)][1:] == [("DWFS_DEGRADED", 2)]


@pytest.mark.parametrize(
    ("available", "full_in", "over", "code", "words"),
    [
        (0, None, 0, ["DWFS_VOLUME_FULL"], "no free space"),
        (9, None, 0, ["DWFS_VOLUME_FILLS"], "9.0% of the volume"),
        (50, 3 * 86400, 7 * 3600, ["DWFS_VOLUME_FILLS"], "last 7 h, the volume will be full in 3.0 days"),
        (50, 3 * 86400, 1800, [], ""),  # half an hour of copying
        (50, 5 * 86400, 7 * 3600, [], ""),
        (50, None, 7 * 3600, [], ""),
    ],
)
def test_room_is_told_before_it_is_gone(
    available: int, full_in: float | None, over: float, code: list[str], words: str
) -> None:
    """By what is left, or by the pace of some hours; not by that of minutes."""
    forecast = Forecast(growth=1.0, over=over, full_in=full_in)
    found = list(room_symptoms(AvailableSpace(available, 10), 100 - available, forecast, 5))
    assert [symptom.code.name for symptom in found] == code
    assert all(words in symptom.text for symptom in found)


def test_each_state_has_its_remedy() -> None:
    """One that still works is emptied and not replaced."""
    assert _text(state="suspected", evidence="slow").endswith(
        "`dwd brick drain 2` moves its data off while it still works"
    )
    assert _text(state="other-volume").endswith("`dwd brick ls` shows which brick is at each path")
    assert _text(state="online", standing="ejected").endswith("`dwd brick replace 2 DIR`")


@pytest.mark.parametrize(
    ("domains", "said"), [(1, "4+2 needs 3 racks, and there is 1"), (2, "3 racks, and there are 2"), (3, None)]
)
def test_a_rack_whose_loss_would_not_be_survived(domains: int, said: str | None) -> None:
    """What is missing is named; over two racks a weaker mode is written, but what was stored before stays 4+2."""
    texts = [symptom.text for symptom in domain_symptoms(Protection(4, 2), Level.RACK, domains)]
    assert [said in text for text in texts] == [True] if said else not texts
