"""What is said of the number of the metadata's mirrors."""

import pytest

from dwd.monitoring.symptoms import few_mirror_symptoms, shown_mirrors
from dwd.placement.mirrors import MirrorCount


@pytest.mark.parametrize(
    ("mirrors", "said", "warnings"),
    [
        (MirrorCount(3, 3, forced=False, devices=5), "3 of 3", 0),
        (MirrorCount(0, 0, forced=True, devices=2), "0 of 0", 0),
        (MirrorCount(0, 3, forced=False, devices=0), "0 of 3: all bricks are on the same device", 0),
        (MirrorCount(0, 3, forced=False, devices=None), "0 of 3: the rest will be created", 0),
        (MirrorCount(1, 3, forced=False, devices=3), "1 of 3: the rest will be created", 0),
        (MirrorCount(1, 3, forced=True, devices=1), "1 of 3: the rest will be created", 0),
        (MirrorCount(1, 3, forced=False, devices=1), "1 of 3: too few devices (only 1 with bricks", 1),
        (MirrorCount(2, 3, forced=False, devices=2), "2 of 3: too few devices (only 2 with bricks", 1),
    ],
)
def test_only_some_devices_that_are_too_few_are_a_warning(mirrors: MirrorCount, said: str, warnings: int) -> None:
    """Not a single device, nor mirrors in the making."""
    assert shown_mirrors(mirrors, alone=True).startswith(said)
    assert len(list(few_mirror_symptoms(mirrors, alone=True))) == warnings


def test_a_node_of_a_cluster_needs_none() -> None:
    """It makes none, so a warning could not be followed."""
    mirrors = MirrorCount(0, 3, forced=False, devices=2)
    assert shown_mirrors(mirrors, alone=False) == "0 of 3: in a cluster the other nodes hold copies of the metadata"
    assert list(few_mirror_symptoms(mirrors, alone=False)) == []
