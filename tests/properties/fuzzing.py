"""scripts/fuzz: feed corrupted inputs to the decoders for a given time, and keep those with a new outcome.

Each decoder gets an equal share of the time. An outcome is the type of the value or the first words of the error. The
shortest input for each outcome is kept in tests/properties/corpus, a few per decoder, and is mutated in turn. The exit
status is 1 if a decoder misbehaved, and the input that caused it is kept too. With --native, libFuzzer runs the C
parsers instead, and an input that fails is kept in tests/native/fuzzing/crashes.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from random import Random, SystemRandom
from typing import Final

import attrs

from tests.native.fuzzing.campaign import fuzz_native
from tests.properties.decoder import Decoder
from tests.properties.decoders import DECODERS
from tests.properties.mangling import mangled
from tests.properties.trial import CPU_S_MAX, Misbehaved, add_to_corpus, attempt, load_corpus

_KEPT_MAX: Final = 4  # inputs per decoder
_KEPT_BYTES_MAX: Final = 4200  # per input: slightly more than a page
_MEASURED_EVERY: Final = 16  # tracing memory makes an execution ten times slower
_BATCH: Final = 200


@attrs.define(eq=False)
class Row:
    """The fuzzing results of one decoder."""

    decoder: Decoder
    executions: int = 0
    seconds: float = 0.0
    outcomes: dict[str, bytes] = attrs.field(factory=dict)
    crashes: list[str] = attrs.field(factory=list)

    def run(self, rng: Random, deadline: float) -> None:
        """Mutate and try inputs until the deadline."""
        seeds = (*self.decoder.seeds, *load_corpus(self.decoder))
        started = time.monotonic()
        while time.monotonic() < deadline:
            for _ in range(_BATCH):
                self._try(mangled(rng, seeds, self.decoder.inside))
        self.seconds += time.monotonic() - started

    def _try(self, raw: bytes) -> None:
        self.executions += 1
        try:
            outcome = attempt(self.decoder, raw, measured=self.executions % _MEASURED_EVERY == 0, cpu_s_max=CPU_S_MAX)
        except Misbehaved as failure:
            outcome = str(failure).partition(" for ")[0]
            if outcome not in self.outcomes:
                self.crashes.append(str(failure))
                add_to_corpus(self.decoder, raw)
        shortest = self.outcomes.get(outcome)
        if shortest is None or len(raw) < len(shortest):
            self.outcomes[outcome] = raw

    def keep(self) -> None:
        """Add the shortest input of each outcome to the corpus, up to the decoder's limit."""
        free_slots = _KEPT_MAX - len(load_corpus(self.decoder))
        found = sorted((raw for raw in self.outcomes.values() if 0 < len(raw) <= _KEPT_BYTES_MAX), key=len)
        for raw in found[: max(0, free_slots)]:
            add_to_corpus(self.decoder, raw)


def table(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the table for docs/development/testing.md. All command requests share a row, as do all reports."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(_group(row.decoder.name), []).append(row)
    yield "| decoder | executions | ways | crashes |"
    yield "|---|---|---|---|"
    for name, group_rows in sorted(groups.items()):
        yield _line(name, group_rows)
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
    executions, outcomes, crashes = (sum(map(count, rows)) for count in (_executions, _outcomes, _crashes))
    return f"| {name} | {executions:,} | {outcomes} | {crashes} |"


def _executions(row: Row) -> int:
    return row.executions


def _outcomes(row: Row) -> int:
    return len(row.outcomes)


def _crashes(row: Row) -> int:
    return len(row.crashes)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="scripts/fuzz", description=__doc__)
    parser.add_argument("--minutes", type=float, required=True, metavar="M", help="total running time")
    parser.add_argument("--only", default="", metavar="TEXT", help="decoders with this in their name")
    parser.add_argument("--seed", type=int, default=None, metavar="N", help="random seed; a new one by default")
    parser.add_argument("--native", action="store_true", help="fuzz the C parsers; needs clang")
    options = parser.parse_args(arguments)
    seed = SystemRandom().randrange(1 << 32) if options.seed is None else options.seed
    if options.native:
        return fuzz_native(options.minutes, options.only, seed)
    rows = [Row(decoder) for decoder in DECODERS if options.only in decoder.name]
    if not rows:
        parser.error(f"no decoder has {options.only!r} in its name")
    rng, share = Random(seed), options.minutes * 60 / len(rows)
    for row in rows:
        row.run(rng, time.monotonic() + share)
        row.keep()
        for crash in row.crashes:
            sys.stdout.write(f"CRASH {crash}\n")
    sys.stdout.write("\n".join([*table(rows), f"seed {seed}", ""]))
    return 1 if any(row.crashes for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
