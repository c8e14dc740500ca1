"""`dwfs why-slow` names a distant primary region that slows down forwarded changes."""

import json

import pytest

from tests.mount.volume import dwfs, wait_until
from tests.regions.sites import Site

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_distant_primary_is_named_as_the_cause(two: tuple[Site, Site]) -> None:
    """Each change needs a round trip to the primary before it is acknowledged."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    assert primary.request("geo writes", "/", "forward")["realm"]["forwards"]
    (primary_mount / "ready").touch()
    wait_until((secondary_mount / "ready").exists, "the forwarding setting is replicated", 30)
    primary.wire.delay_s = 0.2
    for number in range(5):
        (secondary_mount / f"folder{number}").mkdir()
    primary.wire.delay_s = 0.0
    result = dwfs("why-slow", "--json", secondary_mount, check=False)
    (diagnosis,) = json.loads(result.stdout)["mounts"]
    assert (result.returncode, diagnosis["cause"]) == (1, "region"), diagnosis
    assert f"region {primary.name}" in diagnosis["summary"]
