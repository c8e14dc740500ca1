"""A region copies an active-active directory while the others write there, to the same names."""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same
from tests.regions.writers import SHARED, Writer, lacking

pytestmark = pytest.mark.mount

_COME_S = 90.0


@contextmanager
def _writing(mount: Path, number: int) -> Iterator[Writer]:
    writer, over = Writer(mount, SHARED, number, random.Random(number), 0.05, 1), threading.Event()
    thread = threading.Thread(target=writer.run, args=(over,))
    thread.start()
    try:
        yield writer
    finally:
        over.set()
        thread.join()


def _wait_for_writes(count: int, *writers: Writer) -> None:
    wanted = [one.counts[SHARED] + count for one in writers]
    wait_until(lambda: all(one.counts[SHARED] >= n for one, n in zip(writers, wanted, strict=True)), "all write", 90)


def _share(home: Site, away: Site) -> None:
    (home.mount() / SHARED).mkdir()
    home.ask("geo mode", f"/{SHARED}", "active-active")
    wait_until(lambda: len(away.ask("geo ls")["realms"]) == 2, "it is known", _COME_S)


@pytest.mark.long
def test_a_region_joins_while_two_write(two: tuple[Site, Site], sites: Callable[[str], Site]) -> None:
    """Nobody pauses; it writes as soon as it may. In the end all three have the same, and all that was promised."""
    home, away = two
    late = sites("late")
    _share(home, away)
    for site in two:
        site.wire.delay_s = 0.15  # so that there always are changes on their way
    with _writing(home.path, 0) as first, _writing(away.mount(), 1) as second:
        _wait_for_writes(40, first, second)
        late.enter(home)
        with _writing(late.mount(), 2) as third:
            _wait_for_writes(40, first, second, third)
    writers = first, second, third
    wait_until_same(first.mount, second.mount, _COME_S)
    seen = wait_until_same(first.mount, third.mount, _COME_S)
    files = [(path, about[-1]) for path, about in seen.items() if isinstance(about[-1], bytes)]
    assert lacking([one for writer in writers for one in writer.written], files) == []
    assert [one.violations for one in writers] == [[]] * 3
    assert set(first.counts) | set(second.counts) <= {SHARED, f"{SHARED} ENOENT"}, "those two were never refused"
    assert home.ask("conflict ls") == away.ask("conflict ls") == late.ask("conflict ls")
    assert late.ask("fsck")["findings_total"] == 0
