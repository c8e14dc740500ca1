"""Which standbys an owner reports as unavailable."""

from dwd.daemon.standby_roster import StandbyRoster
from dwd.wire.remote_mount import StandbyStatus


def test_a_new_standby_replaces_a_lost_one_and_a_restarted_standby_does_not():
    roster = StandbyRoster(("lost", "restarted"), "", 0)
    roster.record(StandbyStatus("restarted", is_stopping=True), 20)
    roster.record(StandbyStatus("restarted"), 21)
    assert [symptom.subject for symptom in roster.symptoms(22)] == ["lost"]
    roster.record(StandbyStatus("new"), 22)
    assert list(roster.symptoms(23)) == []
