"""The URLs of buckets and databases, as people type them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.model.buckets import bucket_url, split_bricks
from dwd.model.database_url import database_url, shown_database
from dwd.model.errors import BadConfig


@pytest.mark.parametrize("typed", ["s3://files/a/b", " S3://files/a/b/\r\n", "s3://files//a/b//"])
def test_a_bucket_has_one_canonical_url(typed):
    assert split_bricks([typed]) == ([], "s3://files/a/b")


@pytest.mark.parametrize(
    "typed", ["https://files/a", "s3://", "s3://key:se/cret@files/a", "s3://files/../a", "s3://files/a?x", "s3://f/\0"]
)
def test_a_bad_bucket_url_is_refused_without_its_secret(typed):
    with pytest.raises(BadConfig) as refusal:
        bucket_url(typed)
    assert "cret" not in str(refusal.value)


def test_a_bucket_is_not_mixed_with_directories():
    assert split_bricks(["/d1", "s3"]) == (["/d1", "s3"], None)
    with pytest.raises(BadConfig, match="only brick"):
        split_bricks(["/d1", "s3://files/a"])


@given(st.text("@/:?&=%#x", max_size=4))
def test_no_part_of_a_password_is_shown(middle):
    for url in (f"postgresql://u:SEC{middle}RET@h:1/db", f"postgres://u@h:1/db?password=SEC{middle}RET"):
        try:
            shown = shown_database(database_url(url))
        except BadConfig as refusal:
            shown = str(refusal)
        assert "SEC" not in shown
        assert "RET" not in shown
