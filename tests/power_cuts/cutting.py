"""Which images of a disk are tried at each moment of a recording, and what each of them owes.

At every change and at every end of a sync: nothing of what is at risk, all of it, each change alone, all but each,
every beginning in time, names in order as a journal has them with all data or none; the change just made torn at
borders of 512 and of 4096 bytes, with all before it and with nothing; every subset where few changes are at risk, else
some drawn ones. An image that comes up again is tried once, and owes what any moment of it owes.
"""

import os
import random
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations
from typing import Final

import attrs

from tests.power_cuts.disk import SECTOR_BYTES, Choice, Tear, VolatileDisk
from tests.power_cuts.recording import Change, Mark

_SUBSETS_OF: Final = 4  # changes at risk: up to here every subset is tried
_SINGLE_OF: Final = 12  # the newest: more at risk are taken by drawn subsets
_ALL_OF: Final = 128  # changes at risk: up to here there is a cut behind each, then behind one in so many
_DRAWN: Final = 6
_TEARS: Final = 3  # borders of each kind
_PAGE_SECTORS: Final = 4096 // SECTOR_BYTES


@attrs.define
class Debt:
    """What must be found after a cut: at least the operations up to `durable`, at most those up to `issued`."""

    durable: int
    issued: int


@attrs.define
class Cuts:
    """All images of a recording, by digest, and how many were looked at."""

    debts: dict[bytes, Debt] = attrs.Factory(dict)
    moments: int = 0
    images: int = 0
    kinds: dict[str, list[bytes]] = attrs.Factory(dict)  # by what came just before, each image once

    def keep(self, most: int, seed: int) -> None:
        """Drop all but so many: of each kind of moment in turn one that is drawn."""
        draw = random.Random(seed)
        waiting = [draw.sample(digests, len(digests)) for digests in self.kinds.values()]
        kept: list[bytes] = []
        while waiting and len(kept) < most:
            kept += [digests.pop() for digests in waiting]
            waiting = [digests for digests in waiting if digests]
        self.debts = {digest: self.debts[digest] for digest in kept[:most]}


@attrs.frozen
class Step:
    """One image, of the disk as it is now."""

    moment: int
    after: str
    kind: str
    durable: int
    issued: int
    choice: Choice
    digest: bytes


def survey(disk: VolatileDisk, recording: Iterable[Change | Mark], seed: int, every: int = 1) -> Cuts:
    """Live through a recording, and see which images a cut could leave, and what each owes."""
    cuts = Cuts()
    for step in walk(disk, recording, seed, every):
        if step.digest not in cuts.debts:
            cuts.kinds.setdefault(step.kind, []).append(step.digest)
        debt = cuts.debts.setdefault(step.digest, Debt(step.durable, step.issued))
        debt.durable, debt.issued = max(debt.durable, step.durable), min(debt.issued, step.issued)
        cuts.images += 1
        cuts.moments = step.moment
    return cuts


def walk(disk: VolatileDisk, recording: Iterable[Change | Mark], seed: int, every: int = 1) -> Iterator[Step]:
    """Each image in turn. Between "quiet" 1 and "quiet" 0 the power stays on, and what is at risk then is written.

    Between "known" 1 and "known" 0 it stays on as well, but what is at risk stays so.
    Only one moment in `every` is cut, and the first of each kind.
    """
    draw = random.Random(seed)
    marks = {"quiet": 0, "known": 0, "durable": 0, "issued": 0}
    moment, kinds = 0, set[str]()
    for change in recording:
        if isinstance(change, Mark):
            if change.kind == "quiet" and marks["quiet"]:
                disk.settle()
            marks[change.kind] = change.number
            continue
        newest = disk.take(change)
        is_moment = change.kind == "e" or (newest is not None and _is_worth_a_cut(len(disk.at_risk())))
        if marks["quiet"] or marks["known"] or not is_moment:
            continue
        moment += 1
        kind = _kind(change)
        if moment % every and kind in kinds:
            continue
        kinds.add(kind)
        for choice in dict.fromkeys(_choices(disk, newest, draw)):
            digest = disk.digest(choice)
            yield Step(moment, change.told, kind, marks["durable"], marks["issued"], choice, digest)


def _is_worth_a_cut(at_risk: int) -> bool:
    """Each cut takes as long as there are changes at risk, and a large flush of the state store has thousands."""
    return at_risk <= _ALL_OF or at_risk % _ALL_OF == 0


def _kind(change: Change) -> str:
    """Moments alike: the same change below the same folder. Numbers in names do not count."""
    return change.kind + re.sub(r"[0-9a-f]{2,}|[0-9]+", "#", os.path.dirname(change.path))


def _choices(disk: VolatileDisk, newest: int | None, draw: random.Random) -> Iterator[Choice]:
    at_risk = disk.at_risk()
    everything = frozenset(at_risk)
    yield Choice(frozenset())
    yield Choice(everything)
    if newest is not None:
        for tear in _tears(newest, disk.sectors(newest)):
            yield Choice(everything, tear)
            yield Choice(frozenset({newest}), tear)
    if len(at_risk) <= _SUBSETS_OF:
        for count in range(1, len(at_risk)):
            yield from (Choice(frozenset(kept)) for kept in combinations(at_risk, count))
        return
    for order in at_risk[-_SINGLE_OF:]:
        yield Choice(frozenset({order}))
        yield Choice(everything - {order})
        yield Choice(frozenset(one for one in at_risk if one <= order))
    yield from _in_order(disk, at_risk)
    for _ in range(_DRAWN):
        chance = draw.random()
        yield Choice(frozenset(order for order in at_risk if draw.random() < chance))


def _in_order(disk: VolatileDisk, at_risk: Sequence[int]) -> Iterator[Choice]:
    """What a journal leaves: the names up to some moment."""
    naming = [order for order in at_risk if disk.is_naming(order)]
    data = frozenset(at_risk).difference(naming)
    for count in range(max(0, len(naming) - _SINGLE_OF), len(naming) + 1):
        yield Choice(frozenset(naming[:count]))
        yield Choice(data.union(naming[:count]))


def _tears(order: int, sectors: int) -> Iterator[Tear]:
    """Front or back of a write, at sector borders and at page borders: the first ones, the middle and the last."""
    for step in (1, _PAGE_SECTORS):
        borders = range(step, sectors, step)
        for border in sorted({*borders[:_TEARS], *borders[len(borders) // 2 :][:1], *borders[-_TEARS:]}):
            yield Tear(order, 0, border)
            yield Tear(order, border, sectors)
    if sectors:
        yield Tear(order, 0, 0)  # the file is longer, and that is all
