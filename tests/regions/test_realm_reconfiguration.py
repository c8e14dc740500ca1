"""Real daemons: a directory becomes its own realm, and modes change, while both regions write (ADR 16)."""

import errno
import itertools
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.ports import free_port
from tests.mount.volume import durably, wait_until
from tests.regions.features import enable_active_active
from tests.regions.sites import Site, wait_until_same

_REPLICATION_TIMEOUT_S = 60.0
_LONGER_THAN_REPLY_TIMEOUT_S = 7.0


def _write_files(top: Path, name: str, stop: threading.Event, done: list[int]) -> None:
    """Create files and move them into /inner. EXDEV is expected once that is a realm; other errors fail the test."""
    for number in itertools.count():
        path = top / f"{name}-{number}"
        durably(path, b"%d" % number * 3000)
        path.chmod(0o600)
        try:
            path.rename(top / "inner" / path.name)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
        done.append(number)
        if stop.wait(0.02):
            return


@pytest.mark.long
def test_a_realm_is_split_off_while_both_regions_write(two: tuple[Site, Site]) -> None:
    """Writers block briefly but do not fail, and each file ends up in the same realm in both regions."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    (primary_mount / "inner").mkdir()
    enable_active_active(two)
    wait_until_same(primary_mount, secondary_mount, _REPLICATION_TIMEOUT_S)
    stop, done = threading.Event(), {"home": list[int](), "away": list[int]()}

    def wait_for_progress(steps: int) -> None:
        goals = [(completed, len(completed) + steps) for completed in done.values()]

        def is_done() -> bool:
            return all(len(completed) >= goal for completed, goal in goals) or any(future.done() for future in writers)

        wait_until(is_done, "both writers make progress", _REPLICATION_TIMEOUT_S)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(_write_files, site.path, site.name, stop, done[site.name]) for site in two]
        try:
            wait_for_progress(10)
            assert primary.request("geo level", "/inner", "quorum")["realm"]["level"] == "quorum"
            wait_for_progress(10)
        finally:
            stop.set()
    for future in writers:
        future.result()
    seen = wait_until_same(primary_mount, secondary_mount, _REPLICATION_TIMEOUT_S)
    assert len(seen) == 1 + sum(map(len, done.values()))
    assert primary.request("geo mode", "/inner", "home")["realm"]["mode"] == "home"
    wait_until(
        lambda: secondary.request("geo ls")["realms"][1]["mode"] == "home",
        "the mode is replicated",
        _REPLICATION_TIMEOUT_S,
    )
    for path in seen.keys() - {"inner"}:
        if path.startswith("inner/"):
            with pytest.raises(OSError, match="Read-only"):
                (secondary_mount / path).chmod(0o640)
        else:
            (secondary_mount / path).chmod(0o640)


def _is_replica(site: Site) -> bool:
    return bool(site.request("geo ls")["realms"][0]["home"] != site.name)


@pytest.mark.long
def test_forwarded_changes_do_not_fail_during_a_promotion(two: tuple[Site, Site]) -> None:
    """This holds in both the old and the new primary."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    (primary_mount / "inner").mkdir()
    primary.request("geo writes", "/", "forward")
    wait_until(
        lambda: secondary.request("geo ls")["realms"][0]["forwards"],
        "the setting is replicated",
        _REPLICATION_TIMEOUT_S,
    )
    wait_until_same(primary_mount, secondary_mount, _REPLICATION_TIMEOUT_S)
    stop, done = threading.Event(), list[int]()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(_write_files, site.path, site.name, stop, done) for site in two]
        try:
            for site in (secondary, primary, secondary):
                wait_until(partial(_is_replica, site), "the region is a replica", _REPLICATION_TIMEOUT_S)
                assert not site.request("region promote")["warning"]
        finally:
            stop.set()
    for future in writers:
        future.result()
    assert len(wait_until_same(primary_mount, secondary_mount, _REPLICATION_TIMEOUT_S)) == 1 + len(done)


@pytest.mark.long
def test_a_region_that_joins_after_active_active_ends_still_merges_changes(
    two: tuple[Site, Site], sites: Callable[[str], Site]
) -> None:
    """A realm that was once active-active always merges, so promotion without the old primary leaves no branch."""
    primary, _ = two
    enable_active_active(two)
    primary.request("geo mode", "/", "home")
    durably(primary.mount() / "before", b"before")
    late = sites("late")
    late.enter(primary)
    wait_until_same(primary.path, late.mount(), _REPLICATION_TIMEOUT_S)
    wait_until(lambda: late.rows()["home"].state == "active", "the initial resync is complete", _REPLICATION_TIMEOUT_S)
    assert late.request("geo ls")["realms"][0]["mode"] == "home"
    for site in (primary, late):
        site.wire.sever()
    durably(primary.path / "unshipped", b"of the old home")
    late.request("region promote")
    for site in (primary, late):
        site.wire.repair()
    wait_until((late.path / "unshipped").exists, "the unshipped change is merged", _REPLICATION_TIMEOUT_S)
    assert wait_until_same(primary.path, late.path, _REPLICATION_TIMEOUT_S).keys() == {"before", "unshipped"}


@pytest.mark.long
def test_promotion_waits_for_a_hung_exclusive_mount_on_the_primary(two: tuple[Site, Site]) -> None:
    """The mount's caches are recalled first. The promotion must wait instead of treating the primary as lost."""
    primary, secondary = two
    wait_until(
        lambda: secondary.rows()["home"].state == "active", "the initial resync is complete", _REPLICATION_TIMEOUT_S
    )
    primary.stop()
    primary.serve()  # no region has joined since this restart
    durably(primary.mount() / "file", b"content")
    wait_until_same(primary.path, secondary.mount(), _REPLICATION_TIMEOUT_S)
    assert primary.mount_pid is not None
    os.kill(primary.mount_pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        promoted = pool.submit(secondary.request, "region promote")
        is_early = wait([promoted], _LONGER_THAN_REPLY_TIMEOUT_S).done
        os.kill(primary.mount_pid, signal.SIGCONT)
    assert not is_early
    assert not promoted.result()["warning"]


def _transfer_leadership(site: Site, target: Machine) -> bool:
    """Try to transfer leadership. This can fail just after the target has become a voter."""
    return bool(site.request("node transfer", target.name, check=False).get("name") == target.name)


@pytest.mark.long
def test_the_leader_freezes_a_realm_whichever_node_gets_the_request(two: tuple[Site, Site]) -> None:
    """Only the leader knows whether an agreement among the regions is in progress."""
    primary, secondary = two
    other = Machine(primary.root, "other", free_port())
    other.join(primary.token())
    other.serve()
    try:
        Cluster(primary.root, [primary, other]).wait_for_voters(2)
        for leader, follower in ((other, primary), (primary, other)):
            wait_until(
                partial(_transfer_leadership, primary, leader), "leadership is transferred", _REPLICATION_TIMEOUT_S
            )
            before = follower.log.count("is taking over realm")
            assert not secondary.request("region promote")["warning"]
            assert (leader.log.count("is taking over realm"), follower.log.count("is taking over realm")) == (1, before)
            wait_until(partial(_is_replica, primary), "the region is a replica", _REPLICATION_TIMEOUT_S)
            primary.request("region promote")
            wait_until(partial(_is_replica, secondary), "the region is a replica", _REPLICATION_TIMEOUT_S)
    finally:
        other.stop()
