"""Quorum and promotion after a region is lost, with three real daemons of which one is a witness."""

from collections.abc import Callable

import pytest

from tests.harness.time_limits import HANG_S
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount]


def test_a_witness_counts_toward_the_quorum(sites: Callable[[str], Site]) -> None:
    """With the witness, a namespace change reaches a majority although one region is down.

    The witness does not apply the change. The promoted region has it, but lacks the data written before it until the
    old primary returns.
    """
    first, second, witness = sites("one"), sites("two"), sites("witness")
    second.enter(first)
    witness.enter(first, "--witness")
    first_mount, second_mount = first.mount(), second.mount()
    (first_mount / "large").write_bytes(bytes(5 << 20))
    (first_mount / "a/near").mkdir(parents=True)
    first.request("geo level", "/a/near", "local")
    first.request("geo level", "/", "quorum")
    wait_until(lambda: not first.request("status")["mounts"][0]["exclusive"], "the mount is no longer exclusive", 20)
    wait_until_same(first_mount, second_mount)
    wait_until(lambda: first.rows()["witness"].lag_commands == 0, "the witness has caught up", HANG_S)
    assert witness.rows()["witness"].witness
    assert witness.refusal("region promote") == "region-refused"
    assert witness.refusal("region sync", "one") == "region-refused"
    assert [row["path"] for row in witness.request("geo ls")["realms"]] == ["/", "/a/near"]
    second.kill()
    (first_mount / "a/near/large").write_bytes(b"x" * (2 << 20))
    (first_mount / "named").mkdir()
    assert witness.request("status")["inodes"] == 1
    first.wire.sever()
    second.serve()
    assert witness.request("geo ls")["realms"][1]["path"].startswith("inode ")
    assert "`dwd fsck` lists the files" in second.request("region promote", "--path", "/")["warning"]
    assert (second_mount / "named").is_dir()
    with pytest.raises(OSError, match="Input/output error"):
        (second_mount / "a/near/large").read_bytes()
    assert "DWFS_BYTES_MISSING" in {row["code"] for row in second.request("health", check=False)["codes"]}
    errors = [row for row in second.request("fsck", check=False)["findings"] if row["severity"] != "info"]
    assert [(row["code"], row["subject"]) for row in errors] == [("missing-bytes", "/a/near/large")]
    (status,) = second.request("region status", "one")["regions"]
    assert (status["name"], status["state"]) == ("one", "away")
    first.wire.repair()
    wait_until(
        lambda: "DWFS_BYTES_MISSING" not in str(second.request("health", check=False)),
        "the missing data is fetched",
        60,
    )
    wait_until_same(first_mount, second_mount)
