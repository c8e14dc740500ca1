"""The trash of a volume with regions."""

import pytest

from tests.mount.volume import run, wait_until
from tests.partitions.volumes import digests, fill
from tests.regions.sites import wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


@pytest.mark.parametrize("is_active_active", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_restore_reaches_the_other_region(two, is_active_active):
    primary, secondary = two
    if is_active_active:
        primary.request("geo mode", "/", "active-active")
    for site in two:
        site.request("trash set", "--days", "1")
    near, far = primary.mount(), secondary.mount()
    before = fill(near / "tree")
    wait_until_same(near, far)
    run("rm", "-r", near / "tree")
    wait_until(lambda: not (far / "tree").exists(), "the removal to arrive")
    (secondary if is_active_active else primary).request("trash restore", "/tree")
    wait_until_same(near, far)
    assert digests(near / "tree") == before
    assert [row for site in two for row in site.request("fsck")["findings"] if row["severity"] != "info"] == []
