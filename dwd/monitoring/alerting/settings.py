"""The replicated rules and receivers."""

from collections.abc import Callable
from typing import Final

from dwd.model import cluster_version
from dwd.monitoring.alerting.core.receivers import RECEIVERS_MAX, Receiver
from dwd.monitoring.alerting.core.rules import RULES_MAX, Rule
from dwd.monitoring.alerting.core.state import Settings
from dwd.monitoring.alerting.replica import Replica
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

RULES: Final = "alert rules"
RECEIVERS: Final = "alert receivers"


class AlertSettings:
    """The documents, and their copy in the state file."""

    def __init__(self, metadata: Metadata, replica: Replica, is_loaded: Callable[[], bool]) -> None:
        self.rules = Documents(metadata, RULES, Rule, RULES_MAX)
        self.receivers = Documents(metadata, RECEIVERS, Receiver, RECEIVERS_MAX)
        self.refresh = metadata.refresh
        self._metadata = metadata
        self._replica = replica
        self._is_loaded = is_loaded

    def check_version(self, receiver: Receiver) -> None:
        """Raise UpgradeBlocked if a node of an earlier release could send a receiver the wrong format."""
        if receiver.format or receiver.webhook_format == "pagerduty":
            features = "PagerDuty receivers and --format"
            cluster_version.require(self._metadata.state.version, cluster_version.ALERT_FORMATS, features)

    def check_rule_version(self, rule: Rule) -> None:
        """Raise UpgradeBlocked if a node of an earlier release could take a share for an absolute threshold."""
        if rule.total:
            cluster_version.require(
                self._metadata.state.version, cluster_version.ALERT_SHARES, "percentages of a total"
            )

    def current(self) -> Settings:
        """Return the settings, and update the copy."""
        rules, receivers, copy = self.rules.all(), self.receivers.all(), self._replica.settings
        if not self._is_loaded():  # without a leader, a restarted node may not have applied all that it once had
            rules, receivers = rules | copy.rules, receivers | copy.receivers
        self._replica.configure(Settings(rules=rules, receivers=receivers))
        return self._replica.settings
