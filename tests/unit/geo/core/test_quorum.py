"""In how many regions a change has to be."""

import pytest

from dwd.geo.core.quorum import is_kept
from dwd.model.ids import LogIndex


@pytest.mark.parametrize(
    ("data", "witnesses", "with_bytes", "expected"),
    [
        ((), (), 9, True),
        ((9,), (), 9, True),
        ((8,), (), 0, False),  # of two, most are both
        ((8, 9), (), 9, True),
        ((8, 8), (), 0, False),
        ((8,), (9,), 8, True),  # the witness has the command, and the other the bytes before it
        ((8,), (9,), 9, False),  # bytes are in no witness
        ((9,), (0,), 9, True),
        ((), (9,), 9, True),  # nobody else could have the bytes
        ((9, 0), (9, 0), 9, False),  # of five: three with the bytes
        ((9, 9), (0, 0), 9, True),
        ((5, 5), (9, 9), 5, True),
    ],
)
def test_quorum(data: tuple[int, ...], witnesses: tuple[int, ...], with_bytes: int, expected: bool) -> None:
    """Whether command 9 of the home is in most regions."""
    others = [LogIndex(one) for one in data], [LogIndex(one) for one in witnesses]
    assert is_kept(LogIndex(9), LogIndex(with_bytes), *others, strong=False) == expected


def test_strong() -> None:
    """All of them, witnesses too."""
    nine, eight = LogIndex(9), LogIndex(8)
    assert is_kept(nine, nine, [nine], [nine], strong=True)
    assert not is_kept(nine, eight, [nine], [eight], strong=True)
    assert not is_kept(nine, eight, [eight], [nine], strong=True)
