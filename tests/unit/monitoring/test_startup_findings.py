"""A node that is starting reports nothing that follows only from what it has yet to learn."""

from unittest.mock import MagicMock, Mock

import attrs

from dwd.cluster.clock_skew import ClockSkewMonitor
from dwd.monitoring.status import StatusService
from dwd.security.compliance.survey import Survey
from dwd.storage.files.mounts import Mount
from dwd.wire import health


def test_the_age_of_replayed_commands_is_not_clock_skew():
    monitor = ClockSkewMonitor(Mock(now_ns=lambda: 10**12), has_started := Mock(return_value=False))
    monitor.applied(Mock(time=0), Mock())
    assert not monitor.problems()
    has_started.return_value = True
    assert monitor.problems()


def test_the_bricks_of_other_nodes_are_not_judged_by_outdated_records(monkeypatch):
    for name in ("healing_symptoms", "mode_symptoms"):
        monkeypatch.setattr(f"dwd.monitoring.status.{name}", lambda *_: ())
    service = MagicMock(consensus=Mock(node_id=2, leader=1))
    service.register.bricks.is_presuming = False
    bricks = [Mock(id=node, node=node, state="other-volume") for node in (1, 2)]
    service.bricks.return_value = service.register.present.return_value = bricks
    for has_started, expected in ((False, ["brick 2"]), (True, ["brick 1", "brick 2"])):
        service.mounts.loaded.is_set.return_value = has_started
        symptoms = StatusService.symptoms(service)
        assert [symptom.subject for symptom in symptoms if symptom.code is health.BRICK_FOREIGN] == expected


def test_a_mount_from_before_a_crash_is_not_compliance_drift():
    survey = Survey(**{field.name: MagicMock() for field in attrs.fields(Survey)})
    survey.mounts.all.return_value = [Mount(b"a", "/crashed", is_resumed=True), Mount(b"b", "/old", has_hung_up=True)]
    assert [client.label.split()[0] for client in survey.local().nodes[0].clients] == ["/old"]
