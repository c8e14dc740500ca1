"""The disk cache of a mount in a secondary region."""

import pytest

from tests.mount.volume import wait_until
from tests.mount.warmup import check_warmup

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_mount_of_a_secondary_region_is_warmed(two, tmp_path):
    primary, secondary = (site.mount() for site in two)

    def settle(files):
        def has_arrived():
            return all((secondary / name).exists() and (secondary / name).read_bytes() == files[name] for name in files)

        wait_until(has_arrived, "the files are replicated")

    check_warmup(primary, tmp_path, "--data", two[1].data, settle=settle)
