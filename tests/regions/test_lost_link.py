"""Check the lost-link rows of the manual's table of levels, on three real regions connected by a simulated WAN."""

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
from tests.regions.sites import wait_until_same
from tests.regions.wan_link import can_make_wan_links
from tests.regions.world import World

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_wan_links(), reason="needs root"),
]

_DOCUMENT: Final = Path(__file__).parents[2] / "docs/concepts/geo-replication.md"
_BEFORE, _DURING = os.urandom(200_000), os.urandom(200_000)


@pytest.fixture
def world() -> Iterator[World]:
    """Three single-node regions."""
    world = World(Path(tempfile.mkdtemp(prefix="dwg-")))
    try:
        world.begin((1, 1, 1))
        yield world
    finally:
        problems = world.end()
    assert not problems
    shutil.rmtree(world.root)


def _documented_rows() -> dict[str, list[str]]:
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return {row[0]: row[2:] for row in rows if row[1:2] == ["the link to another region"]}


def _outcome_of(work: Callable[[], object]) -> str:
    try:
        work()
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return "stop"
    return "continue"


@pytest.mark.long
def test_each_level_behaves_as_documented_when_a_link_is_lost(world: World) -> None:
    """The link between the primary and the last region is cut. The second region reaches both."""
    rows, (primary, _, far) = _documented_rows(), world.regions
    assert len(rows) == 4
    mounts = [region.mounted.path for region in world.regions]
    for level in rows:
        (mounts[0] / level).mkdir()
        durably(mounts[0] / level / "before", _BEFORE)
        primary.request("geo level", f"/{level}", level)
    wait_until(
        lambda: all(region.primaries() == primary.primaries() for region in world.regions),
        "the levels are replicated",
        60,
    )
    world.wait_until_in_sync()
    world.wan.cut = frozenset({(primary.switch.subnet, far.switch.subnet), (far.switch.subnet, primary.switch.subnet)})
    with ThreadPoolExecutor(16) as threads:
        operations = {
            level: [partial(durably, mounts[0] / level / "during", _DURING)]
            + [(mount / level / "before").read_bytes for mount in mounts]
            for level in rows
        }
        seen = {level: threads.map(_outcome_of, calls) for level, calls in operations.items()}
    assert {level: list(outcomes) for level, outcomes in seen.items()} == {
        level: [changes, reads, reads, reads] for level, (changes, _, reads) in rows.items()
    }
    world.wan.cut = frozenset()
    world.wait_until_in_sync()
    after = wait_until_same(mounts[0], mounts[2], 60)
    for level, (changes, acknowledged, _) in rows.items():
        assert (acknowledged, after[f"{level}/before"][-1]) == ("kept", _BEFORE)
        assert changes == "stop" or after[f"{level}/during"][-1] == _DURING
