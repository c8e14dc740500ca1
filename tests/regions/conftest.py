"""Regions for tests: gone at the end, with the logs shown if the test fails."""

import shutil
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from tests.cluster.disks import SmallDisk
from tests.cluster.machines import Cluster
from tests.regions.sites import Site, make_site

_LOG_CHARACTERS_SHOWN = 6000
_SITES = pytest.StashKey[list[Site]]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the logs of the regions that a failed test used."""
    report = yield
    if report.failed:
        for site in item.stash.get(_SITES, []):
            report.sections.append((site.name, site.log[-_LOG_CHARACTERS_SHOWN:]))
    return report


@pytest.fixture
def sites(request: pytest.FixtureRequest) -> Iterator[Callable[[str], Site]]:
    """Makes regions, each of which runs and is alone."""
    made: list[Site] = request.node.stash.setdefault(_SITES, [])
    root = Path(tempfile.mkdtemp(prefix="dwr-"))

    def make(name: str, disk_mib: int = 0, module: str = "dwd", options: tuple[str, ...] = ()) -> Site:
        made.append(make_site(root, name))
        made[-1].module = module
        if disk_mib:
            made[-1].disk = disk = SmallDisk(root / f"disk-{name}")
            disk.begin(disk_mib)
        made[-1].begin(*options)
        return made[-1]

    yield make
    for site in made:
        site.wire.end()
    problems = Cluster(root, list(made)).end()
    if problems:
        pytest.fail("\n".join(problems))  # the folders stay, for whoever looks into them
    shutil.rmtree(root)


@pytest.fixture
def two(sites: Callable[[str], Site]) -> tuple[Site, Site]:
    """Two regions; the first is the home of all."""
    home, away = sites("home"), sites("away")
    away.enter(home)
    return home, away
