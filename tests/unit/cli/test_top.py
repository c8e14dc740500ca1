"""A node on a terminal: what is there at every size, and what names cannot do to it."""

import pytest
from rich.console import Console

from dwd.cli import top
from dwd.cli.top import shown, watch
from dwd.wire.admin.overview import OverviewReport
from dwd.wire.admin.protocol import Failed
from tests.unit.gateways.web.overviews import brick, overview, samples

SIZES = [(40, 10), (80, 24), (200, 60)]


def lines(report: OverviewReport, width: int = 120, height: int | None = None) -> list[str]:
    """What stands on the terminal."""
    screen = Console(width=width, height=height or 1000, markup=False, highlight=False, force_terminal=False)
    with screen.capture() as captured:
        screen.print(shown(report, width, height))
    return captured.get().splitlines()


def test_everything_is_there() -> None:
    """Health with what to do, room, protection, repair, speed, bricks, nodes."""
    text = "\n".join(lines(overview()))
    for part in (
        *("alpha", "degraded", "needs attention", "DWFS_BRICK_MISSING", "a brick is away", "Mount its disk."),
        *(
            "75% of 400.0 GiB, full in 2 h 0 min",
            "3+2 (configured: 4+2)",
            "1 without redundancy",
            "1.0 GiB left",
            "3.0 GiB left",
        ),
        *("28.3 KiB/s", "29000/s", "29.0 ms", "█", "/bricks/1", "missing", "60% of 100.0 GiB", "beta", "offline"),
        *("no folder", "converting /", "draining brick 2: 9 B left", "balancing: 7 B left"),
    ):
        assert part in text, part


@pytest.mark.parametrize(("width", "height"), SIZES)
def test_it_fits(width: int, height: int) -> None:
    """No line is wider than the terminal, and of many bricks it is said how many are left out."""
    report = overview(bricks=[brick(number) for number in range(1, 300)], bricks_total=1000)
    found = lines(report, width, height)
    assert max(map(len, found)) <= width
    assert any("more bricks" in line for line in found)
    assert sum("/bricks/" in line for line in found) <= max(top._LINES_LEAST, height)


def test_before_there_are_figures() -> None:
    """A node that has just begun, follows, and has nothing to say of itself."""
    report = overview(samples={}, repair=None, nodes=[], codes=[], findings=[], health="ok", name="")
    text = "\n".join(lines(report))
    assert "healthy" in text
    assert "node 1" in text
    assert "available on the leader only" in text


def test_names_do_nothing() -> None:
    """Neither markup nor an escape of the terminal."""
    hostile = "/a\x1b[2J\x07[red]b[/red]\u202e"
    report = overview(bricks=[brick(1, path=hostile)], name=hostile)
    text = "\n".join(lines(report))
    assert "/a\\x1b[2J\\x07[red]b[/red]\\u202e" in text
    assert "\x1b" not in text.replace("\x1b[0m", "")


def test_it_watches_until_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """It asks for what is new only, and ends with q, or with what went wrong."""
    asked: list[float] = []
    keys = iter(["", "q"])
    monkeypatch.setattr(top, "_pressed", lambda _, __: next(keys))
    first, second = samples(30), samples(31)

    def ask(since: float) -> OverviewReport | Failed:
        asked.append(since)
        return overview(samples={"time": second.time[-1:]} if asked[1:] else {"time": first.time})

    screen = Console(force_terminal=True, width=80, height=24)
    with screen.capture():
        assert watch(screen, ask) is None
    assert asked == [0.0, first.time[-1]]
    failure = Failed("x", "y", "z", fault=True)
    with screen.capture():
        assert watch(screen, lambda _: failure) is failure
