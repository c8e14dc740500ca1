"""scripts/fuzz: spoil what the decoders read, for as long as there is time, and keep what goes a way of its own.

Each decoder gets its share of the time. A way is what became of the bytes (a type of value, or an error's first words);
the shortest bytes of each are kept in tests/properties/corpus, some for each decoder, and are spoilt in turn.
Exit status 1 if a decoder misbehaved; what made it is kept, too.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from random import Random, SystemRandom
from typing import Final

import attrs

from tests.properties.decoder import Decoder
from tests.properties.decoders import DECODERS
from tests.properties.mangling import mangled
from tests.properties.trial import Misbehaved, attempt, keep, kept

_KEPT_MAX: Final = 4  # of a decoder
_KEPT_BYTES_MAX: Final = 4200  # of one: a page, and a little
_MEASURED_EVERY: Final = 16  # to follow memory costs ten times the rest
_BATCH: Final = 200


@attrs.define(eq=False)
class Row:
    """One decoder's part of the table."""

    decoder: Decoder
    executions: int = 0
    seconds: float = 0.0
    ways: dict[str, bytes] = attrs.field(factory=dict)
    crashes: list[str] = attrs.field(factory=list)

    def run(self, draw: Random, until: float) -> None:
        """Spoil and try, until then."""
        seeds = (*self.decoder.seeds, *kept(self.decoder))
        began = time.monotonic()
        while time.monotonic() < until:
            for _ in range(_BATCH):
                self._try(mangled(draw, seeds, self.decoder.inside))
        self.seconds += time.monotonic() - began

    def _try(self, raw: bytes) -> None:
        self.executions += 1
        try:
            way = attempt(self.decoder, raw, measured=self.executions % _MEASURED_EVERY == 0)
        except Misbehaved as failure:
            way = str(failure).partition(" for ")[0]
            if way not in self.ways:
                self.crashes.append(str(failure))
                keep(self.decoder, raw)
        shortest = self.ways.get(way)
        if shortest is None or len(raw) < len(shortest):
            self.ways[way] = raw

    def keep(self) -> None:
        """The shortest of each way, as far as there is room."""
        room = _KEPT_MAX - len(kept(self.decoder))
        found = sorted((raw for raw in self.ways.values() if 0 < len(raw) <= _KEPT_BYTES_MAX), key=len)
        for raw in found[: max(0, room)]:
            keep(self.decoder, raw)


def table(rows: Sequence[Row]) -> Iterator[str]:
    """For docs/development/testing.md: requests and reports of the verbs are a line each."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(_group(row.decoder.name), []).append(row)
    yield "| decoder | executions | ways | crashes |"
    yield "|---|---|---|---|"
    for name, some in sorted(groups.items()):
        yield _line(name, some)
    yield _line("all", rows)


def _group(name: str) -> str:
    for prefix, group in (
        ("request of ", "requests of verbs"),
        ("report of ", "reports of verbs"),
        ("records.", "records of the store"),
    ):
        if name.startswith(prefix):
            return group
    return name


def _line(name: str, rows: Sequence[Row]) -> str:
    executions, ways, crashes = (sum(map(count, rows)) for count in (_executions, _ways, _crashes))
    return f"| {name} | {executions:,} | {ways} | {crashes} |"


def _executions(row: Row) -> int:
    return row.executions


def _ways(row: Row) -> int:
    return len(row.ways)


def _crashes(row: Row) -> int:
    return len(row.crashes)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="scripts/fuzz", description=__doc__)
    parser.add_argument("--minutes", type=float, required=True, metavar="M", help="how long, all in all")
    parser.add_argument("--only", default="", metavar="TEXT", help="decoders with this in their name")
    parser.add_argument("--seed", type=int, default=None, metavar="N", help="of what is drawn; a new one unless given")
    options = parser.parse_args(arguments)
    seed = SystemRandom().randrange(1 << 32) if options.seed is None else options.seed
    rows = [Row(decoder) for decoder in DECODERS if options.only in decoder.name]
    if not rows:
        parser.error(f"no decoder has {options.only!r} in its name")
    draw, share = Random(seed), options.minutes * 60 / len(rows)
    for row in rows:
        row.run(draw, time.monotonic() + share)
        row.keep()
        for crash in row.crashes:
            sys.stdout.write(f"CRASH {crash}\n")
    sys.stdout.write("\n".join([*table(rows), f"seed {seed}", ""]))
    return 1 if any(row.crashes for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
