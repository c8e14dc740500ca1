"""The warning about expiring credentials."""

from unittest.mock import Mock

import pytest

from dwd.model.identity import Identity
from dwd.model.user import Credential, User
from dwd.monitoring.access import AccessMonitor
from dwd.monitoring.rejections import Rejections

DAY = 86_400


@pytest.mark.parametrize(
    ("days", "warns"),
    [
        ([(-85, 5)], True),
        ([(-80, 10)], False),
        ([(-85, 5), (0, 90)], False),
        ([(-85, 5), (0, None)], False),
        ([(-1, 5)], False),
        ([(-91, -1)], False),
        ([], False),
    ],
)
def test_only_the_last_long_lived_credential_is_reported(days: list[tuple[int, int | None]], *, warns: bool) -> None:
    credentials = tuple(Credential("", b"", b"", "", start * DAY, end and end * DAY) for start, end in days)
    users = Mock(stored=lambda: [User(Identity("ann", 1, 1), 0, credentials)], now=lambda: 0.0)
    monitor = AccessMonitor(users, Rejections(), lambda: 0)
    assert [symptom.subject for symptom in monitor.symptoms()] == ["user ann"] * warns
    assert [row.ok for row in monitor.rows()] == [not warns]
