"""What counts as done, and who is home, when a region is lost: real daemons, one of them a witness."""

from collections.abc import Callable

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount


def test_a_witness_counts_for_what_is_done(sites: Callable[[str], Site]) -> None:
    """With it, most regions have a change of names though one is lost; it has nothing of it to show.

    Who takes over has that change, and misses the bytes before it until the old home is back.
    """
    one, two, witness = sites("one"), sites("two"), sites("witness")
    two.enter(one)
    witness.enter(one, "--witness")
    here, there = one.mount(), two.mount()
    (here / "large").write_bytes(bytes(5 << 20))
    (here / "a/near").mkdir(parents=True)
    one.ask("geo level", "/a/near", "local")
    one.ask("geo level", "/", "quorum")
    wait_until(lambda: not one.ask("status")["mounts"][0]["exclusive"], "nothing is held back", 20)
    wait_until_same(here, there)
    wait_until(lambda: one.rows()["witness"].lag_commands == 0, "the witness has it, too", 10)
    assert witness.rows()["witness"].witness
    assert witness.refusal("region promote") == "region-refused"
    assert witness.refusal("region sync", "one") == "region-refused"
    assert [row["path"] for row in witness.ask("geo ls")["realms"]] == ["/", "/a/near"]
    two.kill()
    (here / "a/near/large").write_bytes(b"x" * (2 << 20))
    (here / "named").mkdir()
    assert witness.ask("status")["inodes"] == 1
    one.wire.sever()
    two.serve()
    assert witness.ask("geo ls")["realms"][1]["path"].startswith("inode ")
    assert "`dwd fsck` lists the files" in two.ask("region promote", "--path", "/")["warning"]
    assert (there / "named").is_dir()
    with pytest.raises(OSError, match="Input/output error"):
        (there / "a/near/large").read_bytes()
    assert "DWFS_BYTES_MISSING" in {row["code"] for row in two.ask("health", check=False)["codes"]}
    errors = [row for row in two.ask("fsck", check=False)["findings"] if row["severity"] != "info"]
    assert [(row["code"], row["subject"]) for row in errors] == [("missing-bytes", "/a/near/large")]
    (status,) = two.ask("region status", "one")["regions"]
    assert (status["name"], status["state"]) == ("one", "away")
    one.wire.mend()
    wait_until(lambda: "DWFS_BYTES_MISSING" not in str(two.ask("health", check=False)), "they are fetched", 60)
    wait_until_same(here, there)
