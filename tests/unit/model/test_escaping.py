"""Names on a terminal."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.model.escaping import read_name, shown_name, shown_text


@given(st.binary(max_size=40), st.binary(max_size=40))
def test_names_never_look_the_same(one: bytes, other: bytes) -> None:
    """Two names are shown alike only if they are one, and always printably."""
    assert (shown_name(one) == shown_name(other)) == (one == other)
    assert shown_name(one).isprintable()


def test_escapes_by_example() -> None:
    """Terminal escapes, line ends, bytes that are no UTF-8 and bidirectional marks are spelt out; letters stay."""
    assert shown_name(b"a\x1b[31m\nb\\\xff") == r"a\x1b[31m\x0ab\\\xff"
    assert shown_name("\u202egnp.é".encode()) == "\\u202egnp.é"
    assert shown_name(b"\xc2\x85") == r"\u0085"
    assert shown_name("\U000e0001".encode()) == r"\U000e0001"


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("p\u0430ypal", r"p\u0430ypal"),  # a Cyrillic a
        ("\u0391pple", r"\u0391pple"),  # a Greek Alpha
        ("e\u0301", r"e\u0301"),  # é in two pieces, as some systems write it
        ("\u1112\u1161", r"\u1112\u1161"),
        ("/\u0301a", r"/\u0301a"),  # an accent on the slash
        ("\u212a", r"\u212a"),  # the sign of Kelvin
        ("a\u2215b", r"a\u2215b"),  # passes for a folder
        ("a\u3164", r"a\u3164"),  # printable, and nothing to be seen
        ("a\ufe0f", r"a\ufe0f"),
        ("\u0261oogle", r"\u0261oogle"),  # a g that phonetics has
        ("\u217dat", r"\u217dat"),  # the Roman numeral of a hundred
        ("a\u2010b", r"a\u2010b"),  # a hyphen that is not that of keyboards
        ("1\u20132", r"1\u20132"),
        ("file\u2024txt", r"file\u2024txt"),
        ("\u0444\u2024txt", "\u0444\\u2024txt"),  # also behind Cyrillic
        ("it\u2032s", r"it\u2032s"),
        ("\U0001d41aPI", r"\U0001d41aPI"),  # a mathematical a
        ("\ufb01le", r"\ufb01le"),  # fi in one
        ("\u13aapple", r"\u13aapple"),  # a Cherokee go
    ],
)
def test_what_passes_for_something_else_is_spelt_out(name: str, shown: str) -> None:
    """Two names that no eye tells apart are shown as two."""
    assert shown_name(name.encode()) == shown
    assert read_name(shown) == name.encode()


@pytest.mark.parametrize(
    "name",
    [
        "é", "Привет", "Ελλάδα", "한글", "हिन्दी", "ไทย", "tiếng Việt", "Δt", "日本語", "عربي", "Հայերեն",
        "եւ և", "น้ำ", "ㅋㅋ", "約翰·史密斯", "ドラクエⅣ", "ﾃｽﾄ", "“你好”——……", "m²", "H₂O", "Straße",
        "报告（最终）：２０２４", "Счёт №5 — «м’ята»", "l’été", "ışık", "ᎠᎡ",  # noqa: RUF001 - so people write them
    ],
)  # fmt: skip
def test_names_in_any_language_are_to_be_read(name: str) -> None:
    """No letter of them is spelt out."""
    assert shown_name(name.encode()) == name


@given(st.text(max_size=40))
def test_text_is_made_harmless_once(text: str) -> None:
    """shown_text is idempotent and leaves what can be printed alone."""
    shown = shown_text(text)
    assert shown.isprintable()
    assert shown_text(shown) == shown


@given(st.binary(max_size=40))
def test_a_shown_name_is_read_back(name: bytes) -> None:
    """Whatever bytes a name has, what is shown of it leads back to it; and text that nobody escaped is itself."""
    assert read_name(shown_name(name)) == name


def test_a_backslash_that_nobody_wrote_stands_for_itself() -> None:
    """What shown_name() would not write is no escape."""
    assert read_name(r"\q \x4 \Uffffffff") == rb"\q \x4 \Uffffffff"
