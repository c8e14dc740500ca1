"""The lines of the manual's table of levels that tell of a lost link, on three real regions an ocean apart."""

import errno
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.mount.volume import durably, wait_until
from tests.regions.ocean import can_make_oceans
from tests.regions.sites import wait_until_same
from tests.regions.world import World

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.skipif(not can_make_oceans(), reason="needs root")]

_DOCUMENT: Final = Path(__file__).parents[2] / "docs/concepts/geo-replication.md"
_BEFORE, _DURING = os.urandom(200_000), os.urandom(200_000)


@pytest.fixture
def world() -> Iterator[World]:
    """Of one node each."""
    made = World(Path(tempfile.mkdtemp(prefix="dwg-")))
    try:
        made.begin((1, 1, 1))
        yield made
    finally:
        problems = made.end()
    assert not problems
    shutil.rmtree(made.root)


def _lines() -> dict[str, list[str]]:
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return {row[0]: row[2:] for row in rows if row[1:2] == ["the link to another region"]}


def _what_becomes_of(work: Callable[[], object]) -> str:
    try:
        work()
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return "stop"
    return "continue"


@pytest.mark.long
def test_the_lines_hold(world: World) -> None:
    """The home and the last region do not reach each other; the second reaches both."""
    lines, (home, _, far) = _lines(), world.regions
    assert len(lines) == 4
    mounts = [region.mounted.path for region in world.regions]
    for level in lines:
        (mounts[0] / level).mkdir()
        durably(mounts[0] / level / "before", _BEFORE)
        home.ask("geo level", f"/{level}", level)
    wait_until(lambda: all(one.homes() == home.homes() for one in world.regions), "all know the levels", 60)
    world.wait_until_even()
    world.ocean.cut = frozenset({(home.switch.subnet, far.switch.subnet), (far.switch.subnet, home.switch.subnet)})
    with ThreadPoolExecutor(16) as threads:
        works = {
            level: [partial(durably, mounts[0] / level / "during", _DURING)]
            + [(mount / level / "before").read_bytes for mount in mounts]
            for level in lines
        }
        seen = {level: threads.map(_what_becomes_of, its) for level, its in works.items()}
    assert {level: list(its) for level, its in seen.items()} == {
        level: [changes, reads, reads, reads] for level, (changes, _, reads) in lines.items()
    }
    world.ocean.cut = frozenset()
    world.wait_until_even()
    after = wait_until_same(mounts[0], mounts[2], 60)
    for level, (changes, acknowledged, _) in lines.items():
        assert (acknowledged, after[f"{level}/before"][-1]) == ("kept", _BEFORE)
        assert changes == "stop" or after[f"{level}/during"][-1] == _DURING
