"""The budget of background work, of a real daemon."""

import json

from tests.integration.daemon import Daemon, dwd


def test_the_budget_outlives_a_kill(daemon: Daemon) -> None:
    """All of it, as it was said last."""
    here = ("--json", "--data", daemon.data)
    assert dwd("heal", "set", "--rate", "5000", "--operations", "7", "--deadline", "60", *here).code == 0
    daemon.kill()
    daemon.start()
    report = json.loads(dwd("heal", "status", *here).out)
    assert (report["rate_most"], report["operations_most"], report["deadline"]) == (5000, 7, 60)
