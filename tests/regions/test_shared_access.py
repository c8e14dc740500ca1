"""Compliance profiles and replicated users with regions, on real daemons."""

import time

import pytest

from tests.gateway.conftest import gateways  # noqa: F401 - fixture
from tests.gateway.harness import add_user, self_signed, url_of
from tests.mount.volume import durably, dwfs, umount, wait_until
from tests.recovery.security_settings import accepts, new_key, profiles

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


@pytest.fixture
def encrypted(sites, tmp_path):
    return lambda name: sites(name, options=(new_key(tmp_path / f"{name}.key"),))


def replicate_users(*regions):
    for region in regions:
        region.request("user replication enable")


def states(site):
    return {row["state"] for row in site.request("user replication status")["regions"]}


@pytest.mark.parametrize("profile_first", [True, False])
def test_the_same_user_reads_protected_files_after_a_failover(encrypted, gateways, tmp_path, profile_first):  # noqa: F811
    primary, replica = encrypted("east"), encrypted("west")
    (primary.mount() / "ward").mkdir()
    durably(primary.path / "ward/chart", b"protected")
    primary.unmount()
    primary.request("audit set", "--retention-days=2190", "--yes")
    steps = [lambda: replica.enter(primary), lambda: primary.request("compliance enable", "hipaa", "--yes")]
    for step in reversed(steps) if profile_first else steps:
        step()
    assert profiles(replica) == {"hipaa"}
    ann = add_user(primary.data, "ann", 0)
    replicate_users(primary, replica)
    bob = add_user(primary.data, "bob", 0)
    for name in ("ann", "bob"):
        assert not primary.request("compliance grant", name, "--reason=care")["unconfirmed_regions"]
    primary.request("compliance revoke", "bob")
    certificate, key = self_signed(tmp_path)
    gateway = gateways(replica.data, "--tls-cert", certificate, "--tls-key", key, ca=certificate)
    wait_until(lambda: gateway.request(ann, "GET", url_of("ward/chart")).status == 200, "the file arrives")
    primary.kill()
    replica.request("region promote", "--force")
    assert gateway.s3(ann).get_object(Bucket="ward", Key="chart")["Body"].read() == b"protected"
    assert gateway.request(ann, "PUT", url_of("ward/new"), b"x").status == 201
    assert gateway.request(bob, "GET", url_of("ward/chart")).status == 403
    assert "user replicated" in str(replica.request("audit ls"))


def test_a_scoped_mount_token_works_in_the_promoted_region(two, tmp_path):
    primary, replica = two
    replicate_users(primary, replica)
    (primary.mount() / "web").mkdir()
    (token := tmp_path / "token").touch(0o600)
    token.write_text(add_user(primary.data, "web", 0, "--role=mount", "--path=/web").token)
    durably(primary.path / "web/index")
    wait_until((replica.mount() / "web/index").exists, "the file arrives")
    primary.unmount()
    primary.kill()
    replica.request("region promote", "--force")
    (client := tmp_path / "client").mkdir()
    dwfs("mount", "--server", replica.address, "--token-file", token, client)
    try:
        durably(client / "new")
        assert sorted(path.name for path in client.iterdir()) == ["index", "new"]
    finally:
        umount(client)


def test_a_returning_region_revives_nothing(two):
    primary, replica = two
    ann, bob = add_user(primary.data, "ann", 1000), add_user(primary.data, "bob", 1001)
    own = add_user(replica.data, "bob", 0)
    replicate_users(primary)
    assert (states(primary), accepts(replica, ann.token)) == ({"disabled"}, False)
    replicate_users(replica)
    assert (states(primary), accepts(replica, ann.token), accepts(primary, own.token)) == ({"refused"}, True, False)
    wait_until(lambda: "DWFS_USERS_NOT_REPLICATED" in primary.health_codes(), "the conflict is reported")
    replica.request("user rm", "bob", "--yes")
    wait_until(lambda: accepts(replica, bob.token), "the remaining user arrives")

    replica.stop()
    issued = {name: primary.request("user credential add", name)["token"] for name in ("ann", "bob")}
    primary.kill()
    replica.serve()
    assert replica.request("user credential revoke", ann.access_key, "--yes")["unconfirmed_regions"] == [primary.name]
    replica.request("user rm", "bob", "--yes")
    primary.serve()
    wait_until(lambda: states(primary) == {"current"}, "the regions agree")
    for site in two:
        assert [token for token in (ann.token, bob.token, *issued.values()) if accepts(site, token)] == [issued["ann"]]

    replica.request("user replication disable")
    carol = add_user(primary.data, "carol", 1002)
    primary.request("user rm", "ann", "--yes")
    assert not accepts(replica, carol.token)
    assert not accepts(replica, issued["ann"])


def test_a_region_without_the_profile_gets_no_data(encrypted):
    primary, replica = encrypted("east"), encrypted("west")
    replica.enter(primary)
    add_user(replica.data, "forever", 1000, "--expires=never")
    assert "region west: a credential" in str(primary.request("compliance enable", "soc2", "--yes", check=False))
    assert profiles(primary) == profiles(replica) == set()
    replica.request("user rm", "forever", "--yes")
    primary.request("compliance enable", "soc2", "--yes")
    replicate_users(primary, replica)
    durably(primary.mount() / "before")
    wait_until((replica.mount() / "before").exists, "the file arrives")

    replica.request("compliance disable", "soc2", "--reason=test", "--yes")
    durably(primary.path / "after")
    ann = add_user(primary.data, "ann", 1000)
    for site in (primary, replica):
        wait_until(lambda site=site: "DWFS_REGION_LACKS_PROFILE" in site.health_codes(), "the finding is raised")
    assert "region west lacks" in str(primary.request("compliance status", check=False)["unmet"])
    time.sleep(3)
    assert not (replica.path / "after").exists()
    assert not accepts(replica, ann.token)
    replica.request("compliance enable", "soc2", "--yes")
    wait_until(lambda: (replica.path / "after").exists() and accepts(replica, ann.token), "replication continues")


def test_a_witness_joins_only_with_the_profiles_of_the_group(encrypted):
    primary, witness = encrypted("east"), encrypted("west")
    primary.request("compliance enable", "soc2", "--yes")
    join = ("region add", "--token", primary.region_token(), "--witness")
    witness.request("compliance enable", "iso27001", "--yes")
    assert "but this group does not" in str(witness.request(*join, check=False))
    witness.request("compliance disable", "iso27001", "--reason=test", "--yes")
    add_user(witness.data, "forever", 1000, "--expires=never")
    assert "prerequisites" in str(witness.request(*join, check=False))
    witness.request("user rm", "forever", "--yes")
    witness.request(*join)
    assert profiles(witness) == {"soc2"}
    assert witness.refusal("user replication enable") == "region-refused"


def test_a_third_region_gets_the_profile_the_files_and_many_users(encrypted):
    first, second, third = map(encrypted, ("east", "west", "north"))
    first.request("compliance enable", "soc2", "--yes")
    users = [add_user(first.data, f"user{number}", number) for number in range(70)]
    durably(first.mount() / "file")
    second.enter(first)
    third.enter(second)
    replicate_users(first, second, third)
    wait_until((third.mount() / "file").exists, "the file arrives")
    wait_until(lambda: states(third) == {"current"}, "the regions agree")
    assert not third.request("user rm", "user0", "--yes")["unconfirmed_regions"]
    for site in (first, second, third):
        assert [user for user in users if accepts(site, user.token)] == users[1:]
