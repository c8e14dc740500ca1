"""The budget of one disk, against a model that divides the disk's bandwidth evenly when both sides want more."""

import pytest

from dwd.model.units import MIB
from dwd.storage.maintenance.core.disk_budget import DiskBudget


@pytest.mark.parametrize("bandwidth", [10 * MIB, 200 * MIB, 3000 * MIB])
@pytest.mark.parametrize(
    ("demand", "repair_min", "clients_min"), [(0, 1, 0), (0.03, 0.85, 0.03), (0.2, 0.3, 0.2), (1, 0.3, 0.6)]
)
def test_repair_takes_most_of_a_quiet_disk_and_a_third_of_a_busy_one(bandwidth, demand, repair_min, clients_min):
    budget, repaired, served = DiskBudget(0.0, 0), 0, 0
    for second in range(1, 301):
        repair = min(budget.bytes_per_s, bandwidth * max(0.5, 1 - demand))
        repaired, served = repaired + repair, served + min(demand * bandwidth, bandwidth - repair)
        budget.note_transferred(repair)
        budget.sample(second, repaired + served)
    assert round(repaired / 300 / bandwidth, 3) >= repair_min
    assert round(served / 300 / bandwidth, 3) >= clients_min


def test_clients_that_wait_behind_a_repair_regain_their_rate():
    """They use half of what the repair leaves, and next to nothing while it fills the disk's queue."""
    budget, bandwidth, traffic, served = DiskBudget(0.0, 0), 200 * MIB, 0, []
    for second in range(1, 121):
        repair = min(budget.bytes_per_s, 0.96 * bandwidth)
        served.append((bandwidth - repair) / 2)
        traffic += repair + served[-1]
        budget.note_transferred(repair)
        budget.sample(second, traffic)
    assert sum(served) / len(served) > 0.6 * bandwidth / 2


def test_unfinished_background_work_is_not_taken_for_clients():
    budget, length = DiskBudget(0.0, 0), 8 * MIB
    for second in range(1, 60):
        budget.charge(second - 1, length)
        if not second % 4:
            budget.note_transferred(4 * length)
        budget.sample(second, second * length)
        assert budget.load == 0
