"""Health and the console report the native reads of mounts."""

from dwd.monitoring.native_reads import native_read_rows, relay_symptoms
from dwd.wire.mount_counters import MountCounters

MOUNTS = [("/a", MountCounters(native_reads=1000)), ("/b", MountCounters(returned_reads=3, has_unreachable_nodes=True))]


def test_only_a_mount_that_cannot_reach_a_node_has_a_finding():
    assert [symptom.subject for symptom in relay_symptoms(MOUNTS)] == ["/b"]


def test_the_row_appears_with_the_first_native_read():
    assert not list(native_read_rows([("/a", MountCounters())]))
    (row,) = native_read_rows(MOUNTS)
    assert row.detail.startswith("1,000 answered; 3 failed")
