"""The budget of one disk, against a model that divides the disk's bandwidth evenly when both sides want more."""

import pytest

from dwd.model.units import MIB
from dwd.storage.maintenance.core.disk_budget import DiskBudget


@pytest.mark.parametrize("bandwidth", [10 * MIB, 200 * MIB, 3000 * MIB])
@pytest.mark.parametrize(
    ("demand", "repair_min", "clients_min"), [(0, 1, 0), (0.03, 0.95, 0.03), (0.2, 0.6, 0.2), (1, 0.3, 0.6)]
)
def test_repair_takes_the_spare_bandwidth_and_a_third_of_a_saturated_disk(bandwidth, demand, repair_min, clients_min):
    budget, repaired, served = DiskBudget(0.0, 0), 0, 0
    for second in range(1, 301):
        repair = min(budget.bytes_per_s, bandwidth * max(0.5, 1 - demand))
        repaired, served = repaired + repair, served + min(demand * bandwidth, bandwidth - repair)
        budget.note_transferred(repair)
        budget.sample(second, repaired + served)
    assert round(repaired / 300 / bandwidth, 3) >= repair_min
    assert round(served / 300 / bandwidth, 3) >= clients_min
