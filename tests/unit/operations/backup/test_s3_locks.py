"""The locks of an S3 target whose server's clock has jumped."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dwd.model.errors import DataBusy
from dwd.operations.backup.io import s3_target

OTHER = f"target/locks/shared-{'0' * 16}-1-{'0' * 16}"


@pytest.mark.parametrize("date", [-1e8, 1e8])
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_lock_with_a_distant_date_is_abandoned_unless_it_is_renewed(monkeypatch, date, is_renewed):
    dates = {OTHER: date}

    def listing(_):
        listed = [SimpleNamespace(key=key, modified=modified) for key, modified in dates.items()]
        if is_renewed:
            dates[OTHER] = 0
        return listed

    bucket = SimpleNamespace(
        list=listing, put=lambda key, _: dates.update({key: 0}), delete=lambda keys: dates.pop(*keys)
    )
    monkeypatch.setattr(s3_target, "S3Bucket", lambda _: bucket)
    monkeypatch.setattr(s3_target, "_WATCH_S", 0)
    target = s3_target.S3Target("s3://bucket/target")
    with pytest.raises(DataBusy) if is_renewed else nullcontext(), target.lock(exclusive=True):
        pass
    assert list(dates) == ([OTHER] if is_renewed else [])
