"""Enabling features in test regions, and waiting for their effect."""

import os

from dwd.model.units import MIB
from tests.mount.volume import wait_until
from tests.regions.sites import Site

REPLICATION_TIMEOUT_S = 60.0


def enable_active_active(two: tuple[Site, Site]) -> None:
    """Make the whole tree writable in both regions."""
    primary, secondary = two
    primary.request("geo mode", "/", "active-active")
    wait_until(
        lambda: secondary.request("geo ls")["realms"][0]["mode"] == "active-active",
        "the mode is replicated",
        REPLICATION_TIMEOUT_S,
    )


RECORD = os.urandom(MIB)


def wait_until_counted(site, inodes):
    def counts():
        return [(row["used_inodes"], row["scanning"]) for row in site.request("quota ls")["quotas"]]

    wait_until(lambda: counts() == [(inodes, False)], "the quota is counted")
