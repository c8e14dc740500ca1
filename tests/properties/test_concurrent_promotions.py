"""The three-region state machine, focused on realms that are created and then promoted by several regions at once.

DWFS_HISTORIES sets the number of histories.
"""

import random
from collections.abc import Callable
from typing import Final, TypeAlias

import pytest

from tests.harness.sizes import size
from tests.properties.regions_machine import Regions
from tests.unit.statemachine.volume import DIRECTORY, FILE

Step: TypeAlias = tuple[str, tuple[object, ...]]  # a rule, and its arguments

_HISTORIES: Final = size(40, 200, "DWFS_HISTORIES")
_STEPS: Final = 34
_ALL_STEPS: Final = 99  # more steps than any resync has


def _random_step(rng: random.Random) -> Step:
    def site() -> int:
        return rng.randrange(3)

    def node() -> int:
        return rng.randrange(100)

    name = rng.choice([b"a", b"b", b"c"])
    steps: list[Callable[[], Step]] = [
        lambda: ("promote", (site(), rng.choice([0, node()]))),
        lambda: ("realm", (rng.choice([0, site()]), node(), False)),
        lambda: ("ship", (site(), site(), rng.randint(1, 6), False)),
        lambda: (
            "sync",
            (site(), site(), rng.choice([_ALL_STEPS, _ALL_STEPS, rng.randrange(12)]), rng.random() < 0.8),
        ),
        lambda: ("make", (site(), node(), name, rng.choice([FILE, FILE, DIRECTORY]))),
        lambda: ("other", (site(), node(), name, node(), rng.choice(["xattr", "unlink", "rmdir", "link"]))),
        lambda: ("write", (site(), node(), rng.randrange(4), b"%d" % node(), True)),
        lambda: ("forget", (site(), rng.randrange(3))),
    ]
    return rng.choices(steps, (2, 2, 2, 2, 2, 2, 2, 1))[0]()


def _run_history(steps: list[Step]) -> None:
    regions = Regions()
    for rule, arguments in steps:
        getattr(regions, rule)(*arguments)
    regions.teardown()


def test_regions_converge_after_concurrent_promotions() -> None:
    """Every history runs, even if an earlier one has failed."""
    failed: list[int] = []
    initial_steps: list[Step] = [("write", (0, 1, 0, b"of old", False)), _ship(0, 1), _ship(0, 2)]
    for seed in range(_HISTORIES):
        rng = random.Random(seed)
        try:
            _run_history([*initial_steps, *(_random_step(rng) for _ in range(_STEPS))])
        except AssertionError:
            failed.append(seed)
    assert not failed


def _make_realm(node: int) -> Step:
    return "realm", (0, node, False)


def _sync(origin: int, site: int) -> Step:
    return "sync", (origin, site, _ALL_STEPS, True)


def _ship(origin: int, site: int, rows: int = 5) -> Step:
    return "ship", (origin, site, rows, False)


def _promote(site: int, realm: int = 0) -> Step:
    return "promote", (site, realm)


_REGRESSIONS: Final[dict[str, list[Step]]] = {
    "a realm that was heard of by a sync was dissolved, though the new home above it knew it": [
        *(_make_realm(23), _ship(0, 2), _sync(0, 1), _promote(1, 1), _promote(2), ("make", (0, 81, b"a", FILE))),
    ],
    "a realm that was about to be dissolved was told to its maker, who had it again": [
        *(_make_realm(43), _promote(1), _sync(1, 0), ("sync", (2, 0, 4, True))),
    ],
    "the sync of a home that had dissolved a realm passed its changes by": [
        *(_make_realm(17), _ship(0, 2), _promote(2), _ship(2, 1, 1), ("make", (0, 25, b"b", FILE)), _promote(1)),
    ],
    "a realm in a realm, both dissolved, held up the sync of the home above them": [
        *(_make_realm(29), ("make", (0, 41, b"c", DIRECTORY)), _make_realm(5), _promote(2), _sync(2, 0), _promote(0)),
    ],
    "the files of a realm whose making had been passed over did not come": [
        *(("make", (0, 5, b"c", FILE)), _make_realm(11), _promote(1), _ship(0, 2), _sync(0, 1), _promote(2)),
        *(_sync(2, 0), _sync(0, 1), _sync(0, 1)),
    ],
}


@pytest.mark.parametrize("steps", _REGRESSIONS.values(), ids=list(_REGRESSIONS))
def test_regression_histories_converge(steps: list[Step]) -> None:
    """Each is reduced to the fewest steps that show its bug."""
    _run_history(steps)
