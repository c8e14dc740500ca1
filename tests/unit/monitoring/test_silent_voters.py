"""The finding about a voter that is connected but does not reply."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from dwd.monitoring.status import StatusService
from dwd.wire import health


def test_the_finding_names_the_node(monkeypatch):
    for name in ("healing_symptoms", "mode_symptoms"):
        monkeypatch.setattr(f"dwd.monitoring.status.{name}", lambda *_: ())
    service = MagicMock(_silent_voters=lambda: [2])
    service.register.bricks.is_presuming = False
    service.metadata.state.find_node = {2: SimpleNamespace(name="east2")}.get
    (symptom,) = StatusService.symptoms(service)
    assert symptom.code is health.NODE_UNREACHABLE
    assert symptom.text.startswith("node 2 (east2) is connected")
