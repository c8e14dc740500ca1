"""Real daemons: a directory is set apart, and modes change, while programs in both regions write (ADR 37)."""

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
from tests.regions.sites import Site, wait_until_same
from tests.regions.test_active_active import share

_COME_S = 60.0
_LONGER_THAN_AN_ANSWER_S = 7.0


def _work(top: Path, name: str, over: threading.Event, done: list[int]) -> None:
    """Files go in and out of /inner, until that is set apart. Any other error ends the test."""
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
        if over.wait(0.02):
            return


def test_set_apart_while_both_write(two: tuple[Site, Site]) -> None:
    """They wait for a moment, and nothing fails; each file is in the same realm in both regions."""
    home, away = two
    here, there = home.mount(), away.mount()
    (here / "inner").mkdir()
    share(two)
    wait_until_same(here, there, _COME_S)
    over, done = threading.Event(), {"home": list[int](), "away": list[int]()}

    def go_on(steps: int) -> None:
        goals = [(its, len(its) + steps) for its in done.values()]

        def is_over() -> bool:
            return all(len(its) >= goal for its, goal in goals) or any(one.done() for one in writers)

        wait_until(is_over, "both write", _COME_S)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(_work, site.path, site.name, over, done[site.name]) for site in two]
        try:
            go_on(10)
            assert home.ask("geo level", "/inner", "quorum")["realm"]["level"] == "quorum"
            go_on(10)
        finally:
            over.set()
    for one in writers:
        one.result()
    seen = wait_until_same(here, there, _COME_S)
    assert len(seen) == 1 + sum(map(len, done.values()))
    assert home.ask("geo mode", "/inner", "home")["realm"]["mode"] == "home"
    wait_until(lambda: away.ask("geo ls")["realms"][1]["mode"] == "home", "it is known", _COME_S)
    for path in seen.keys() - {"inner"}:
        if path.startswith("inner/"):
            with pytest.raises(OSError, match="Read-only"):
                (there / path).chmod(0o640)
        else:
            (there / path).chmod(0o640)


def _is_replica(site: Site) -> bool:
    return bool(site.ask("geo ls")["realms"][0]["home"] != site.name)


@pytest.mark.long
def test_a_promotion_fails_no_change_that_is_forwarded(two: tuple[Site, Site]) -> None:
    """Neither at the home that hands over, nor in the region that takes over."""
    home, away = two
    here, there = home.mount(), away.mount()
    (here / "inner").mkdir()
    home.ask("geo writes", "/", "forward")
    wait_until(lambda: away.ask("geo ls")["realms"][0]["forwards"], "it is known", _COME_S)
    wait_until_same(here, there, _COME_S)
    over, done = threading.Event(), list[int]()
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(_work, site.path, site.name, over, done) for site in two]
        try:
            for site in (away, home, away):
                wait_until(partial(_is_replica, site), "it is known", _COME_S)
                assert not site.ask("region promote")["warning"]
        finally:
            over.set()
    for one in writers:
        one.result()
    assert len(wait_until_same(here, there, _COME_S)) == 1 + len(done)


@pytest.mark.long
def test_a_region_joins_when_active_active_has_ended(two: tuple[Site, Site], sites: Callable[[str], Site]) -> None:
    """It knows that changes are merged there for good: so nothing parts when it takes over from a home that is away."""
    home, _ = two
    share(two)
    home.ask("geo mode", "/", "home")
    durably(home.mount() / "before", b"before")
    late = sites("late")
    late.enter(home)
    wait_until_same(home.path, late.mount(), _COME_S)
    wait_until(lambda: late.rows()["home"].state == "active", "its first sync has ended", _COME_S)
    assert late.ask("geo ls")["realms"][0]["mode"] == "home"
    for site in (home, late):
        site.wire.sever()
    durably(home.path / "unshipped", b"of the old home")
    late.ask("region promote")
    for site in (home, late):
        site.wire.mend()
    wait_until((late.path / "unshipped").exists, "it is merged", _COME_S)
    assert wait_until_same(home.path, late.path, _COME_S).keys() == {"before", "unshipped"}


@pytest.mark.long
def test_a_mount_that_hangs_does_not_make_its_home_a_lost_one(two: tuple[Site, Site]) -> None:
    """It caches alone, and is recalled first: the promotion waits, and does not go on without its home."""
    home, away = two
    wait_until(lambda: away.rows()["home"].state == "active", "its first sync has ended", _COME_S)
    home.stop()
    home.serve()  # since then nobody has joined
    durably(home.mount() / "file", b"content")
    wait_until_same(home.path, away.mount(), _COME_S)
    assert home.mount_pid is not None
    os.kill(home.mount_pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        promoted = pool.submit(away.ask, "region promote")
        is_early = wait([promoted], _LONGER_THAN_AN_ANSWER_S).done
        os.kill(home.mount_pid, signal.SIGCONT)
    assert not is_early
    assert not promoted.result()["warning"]


def _takes_the_lead(asked: Site, heir: Machine) -> bool:
    """Not in the moment in which it has come to vote."""
    return bool(asked.ask("node transfer", heir.name, check=False).get("name") == heir.name)


@pytest.mark.long
def test_the_leader_closes_a_realm_whoever_is_asked(two: tuple[Site, Site]) -> None:
    """Only it knows whether the regions are being asked to agree."""
    home, away = two
    other = Machine(home.root, "other", free_port())
    other.join(home.token())
    other.serve()
    try:
        Cluster(home.root, [home, other]).wait_for_voters(2)
        for leader, follower in ((other, home), (home, other)):
            wait_until(partial(_takes_the_lead, home, leader), "it leads", _COME_S)
            before = follower.log.count("is taking over realm")
            assert not away.ask("region promote")["warning"]
            assert (leader.log.count("is taking over realm"), follower.log.count("is taking over realm")) == (1, before)
            wait_until(partial(_is_replica, home), "it is known", _COME_S)
            home.ask("region promote")
            wait_until(partial(_is_replica, away), "it is known", _COME_S)
    finally:
        other.stop()
