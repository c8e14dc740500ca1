"""The replicated rules and receivers."""

from collections.abc import Callable
from typing import Final

from dwd.alerting.core.receivers import RECEIVERS_MAX, Receiver
from dwd.alerting.core.rules import RULES_MAX, Rule
from dwd.alerting.core.state import Settings
from dwd.alerting.replica import Replica
from dwd.metadata.documents import Documents
from dwd.metadata.metadata import Metadata

RULES: Final = "alert rules"
RECEIVERS: Final = "alert receivers"


class AlertSettings:
    """The documents, and their copy in the state file."""

    def __init__(self, metadata: Metadata, replica: Replica, is_loaded: Callable[[], bool]) -> None:
        self.rules = Documents(metadata, RULES, Rule, RULES_MAX)
        self.receivers = Documents(metadata, RECEIVERS, Receiver, RECEIVERS_MAX)
        self.refresh = metadata.refresh
        self._replica = replica
        self._is_loaded = is_loaded

    def current(self) -> Settings:
        """Return the settings, and update the copy."""
        rules, receivers, copy = self.rules.all(), self.receivers.all(), self._replica.settings
        if not self._is_loaded():  # without a leader, a restarted node may not have applied all that it once had
            rules, receivers = rules | copy.rules, receivers | copy.receivers
        self._replica.configure(Settings(rules=rules, receivers=receivers))
        return self._replica.settings
