"""What may be the matter with another region for a while, as the home meets it."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwd.model.units import KIB
from tests.regions.sites import Site

_SLOW_DELAY_S: Final = 0.15  # one way
_SLOW_RATE: Final = 256 * KIB  # a second: less than one writer makes


@contextmanager
def _is_well(_home: Site, _away: Site) -> Iterator[None]:
    yield


@contextmanager
def _is_slow(home: Site, _away: Site) -> Iterator[None]:
    wire = home.wire
    before = wire.delay_s, wire.rate
    wire.delay_s, wire.rate = _SLOW_DELAY_S, _SLOW_RATE
    try:
        yield
    finally:
        wire.delay_s, wire.rate = before


@contextmanager
def _hangs(_home: Site, away: Site) -> Iterator[None]:
    """Its connections stay, and nothing is read from them."""
    daemon = away.pid
    os.kill(daemon, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(daemon, signal.SIGCONT)


@contextmanager
def _is_cut_off(home: Site, away: Site) -> Iterator[None]:
    """As if it were dead: connections break, and new ones do."""
    for site in (home, away):
        site.wire.sever()
    try:
        yield
    finally:
        for site in (home, away):
            site.wire.mend()


TROUBLES: Final = {"is well": _is_well, "is slow": _is_slow, "hangs": _hangs, "is cut off": _is_cut_off}
