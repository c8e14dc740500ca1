"""What a bug report hides: whatever is not known to be harmless, and always in the same way."""

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.monitoring.core.redaction import HIDDEN, Json, Redactor, words

VOCABULARY = frozenset(
    words("serving volume from the node cannot open file error brick is a metrics http ui of line in")
)
_LETTERS = st.text(string.ascii_letters, min_size=3, max_size=12).filter(lambda word: word not in VOCABULARY)


def redactor(*secrets: str, hide: bool = True, names: tuple[str, ...] = ()) -> Redactor:
    """One with a few words."""
    made = Redactor(secrets, vocabulary=VOCABULARY if hide else None, places={"/usr/lib/py": "<python>"})
    made.learn(names)
    return made


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("serving volume from the node: error", "serving volume from the node: error"),
        ("brick 3 of 10, 4+2, 12.5s, 64MiB, 99%, 0.1.0rc1", "brick 3 of 10, 4+2, 12.5s, 64MiB, 99%, 0.1.0rc1"),
        ("2026-11-24 03:08:40,123 2026-11-24T03:08:40.1+00:00", "2026-11-24 03:08:40,123 2026-11-24T03:08:40.1+00:00"),
        ("from 10.1.2.3/24", "from address-1/24"),
        ("bob bob alice", "name-1 name-1 name-2"),
        ("cannot open /srv/a: /srv/b.", "cannot open /name-1/name-2: /name-1/name-3."),
        ("from 10.1.2.3:80 and 10.1.2.3", "from address-1:80 name-1 address-1"),
        ("from [fd00::1]:7420 fd00::1", "from address-1:7420 address-1"),
        ("http://10.1.2.3:9/metrics", "http://address-1:9/metrics"),
        ('File "/usr/lib/py/trio/run.py", line 3, in bob', 'name-1 "<python>/trio/run.py", line 3, in name-2'),
        ("volume 00ff00ff00ff00ff", "volume id-1"),
        ("naïve façade", "name-1 name-2"),
    ],
)  # fmt: skip
def test_by_example(text: str, shown: str) -> None:
    """Our own words and numbers stay; names, addresses, paths and ids get pseudonyms."""
    assert redactor().text(text) == shown


@given(st.lists(_LETTERS, min_size=1, max_size=6), st.sampled_from([" ", "/", ": ", "=", ", ", "://", " /", "@", '"']))
def test_no_unknown_word_passes(names: list[str], joint: str) -> None:
    """However they are put together, words that are not ours are gone."""
    shown = redactor().text("the " + joint.join(names) + " file")
    assert not [name for name in names if name in shown.replace("name-", "").replace("address-", "") and len(name) > 3]


def test_a_known_name_is_hidden_although_it_is_one_of_our_words() -> None:
    """A node that is called `brick`, a path with spaces: as whole words, in text, and in a path."""
    one = redactor(names=("brick", "/srv/My Photos"))
    assert one.text("brick bricklayer: /srv/My Photos/x") == "name-1 name-2: /name-3/name-4/name-5"
    assert one.text("/srv/brick") == "/name-3/name-1"


def test_named_fields_are_hidden_whole() -> None:
    """Whatever is in them; keys and numbers stay, and what one field says is known in every text."""
    report: Json = {"bricks": [{"id": 3, "path": "/d/the volume"}], "name": "the node", "state": "the node is serving"}
    one = redactor()
    one.learn_from(report)
    assert one.value(report) == {
        "bricks": [{"id": 3, "path": "/name-1/name-2"}], "name": "name-3", "state": "name-3 is serving",
    }  # fmt: skip
    assert one.value({"domain": "the/node", "address": "host.example:7420", "listen": ""}) == {
        "domain": "name-4/name-5", "address": "name-6", "listen": "",
    }  # fmt: skip


def test_what_the_kernel_says_stays() -> None:
    """Fields that hold no name."""
    assert redactor().value({"waits_in": {"1": "do_epoll_wait"}, "libraries": {"x": "1!z"}}) == {
        "waits_in": {"1": "do_epoll_wait"}, "libraries": {"x": "1!z"},
    }  # fmt: skip


@pytest.mark.parametrize("hide", [False, True])
def test_secrets_never_stay(hide: bool) -> None:
    """Known ones wherever they are, and what looks like one; a short one is not looked for."""
    text = (
        "a correct-horse-battery b; Authorization: Bearer abc.def; dwj1.abcdefgh2345; https://u:hunter2@h/ "
        "http://h/ui/#loginword -----BEGIN EC PRIVATE KEY-----\nMHcC\n-----END EC PRIVATE KEY----- "
        "-----BEGIN PRIVATE KEY-----\nMIGH"
    )
    one = redactor("correct-horse-battery", "short", hide=hide)
    for shown in (one.text(text), one.whole(text), str(one.value({"name": text, "x": [text]}))):
        for secret in ("correct-horse", "abc.def", "abcdefgh2345", "hunter2", "loginword", "MHcC", "MIGH"):
            assert secret not in shown
    if not hide:
        assert one.text("short names stay, " + "correct-horse-battery") == f"short names stay, {HIDDEN}"


def test_a_key_in_an_address_is_a_secret() -> None:
    """Also where names stay."""
    assert redactor(hide=False).text("https://c.example/v1?key=abc&b=c is") == f"https://c.example/v1?{HIDDEN} is"
