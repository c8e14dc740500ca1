"""The file that says how far a node has gone: in which terms it may have spoken, and how long its log is."""

from pathlib import Path

import pytest

from dwd.codec.high_water_mark import HighWaterMark
from dwd.metastore.high_water_mark import HighWaterMarkFile
from dwd.model.errors import StoreFailed
from dwd.model.ids import Term
from dwd.ports import WalEnd
from dwd.raft.log_loss_recovery import TERMS_RESERVED

END = WalEnd(1, 1 << 20)


def test_a_node_that_is_alone_writes_nothing(tmp_path: Path) -> None:
    """Its start costs no sync more."""
    reach = HighWaterMarkFile(tmp_path / "reach")
    reach.want(Term(9), sole=True)
    reach.begin(END)
    reach.keep(END)
    assert list(tmp_path.iterdir()) == []


def test_it_is_written_ahead_and_read_back(tmp_path: Path) -> None:
    """Once for many terms; and it falls to nothing when the node is the only one again."""
    reach = HighWaterMarkFile(tmp_path / "reach")
    reach.want(Term(9), sole=False)
    assert HighWaterMarkFile(tmp_path / "reach").kept == HighWaterMark()
    reach.keep(END)
    assert (
        HighWaterMarkFile(tmp_path / "reach").kept == reach.kept == HighWaterMark(Term(9 + TERMS_RESERVED), 1, 1 << 20)
    )
    written = (tmp_path / "reach").stat().st_mtime_ns
    reach.want(Term(9 + TERMS_RESERVED), sole=False)
    reach.keep(END)
    assert (tmp_path / "reach").stat().st_mtime_ns == written
    reach.want(Term(99), sole=True)
    reach.keep(END)
    assert HighWaterMarkFile(tmp_path / "reach").kept == HighWaterMark()


def test_the_log_grows_until_another_begins(tmp_path: Path) -> None:
    """Of two threads that sync, the one that looked first may be the last to say so."""
    reach = HighWaterMarkFile(tmp_path / "reach")
    reach.want(Term(9), sole=False)
    for end in (WalEnd(1, 2), WalEnd(2, 1), WalEnd(1, 3)):
        reach.keep(end)
    assert HighWaterMarkFile(tmp_path / "reach").end == WalEnd(2, 1)
    reach.begin(WalEnd(1, 1))
    assert HighWaterMarkFile(tmp_path / "reach").end == WalEnd(1, 1)


def test_one_that_is_damaged_is_not_relied_on(tmp_path: Path) -> None:
    """It is written anew while the log is sound."""
    (tmp_path / "reach").write_bytes(b"dwfs-rch")
    reach = HighWaterMarkFile(tmp_path / "reach")
    assert reach.kept == HighWaterMark()
    reach.want(Term(9), sole=False)
    reach.keep(END)
    assert HighWaterMarkFile(tmp_path / "reach").kept.bound == 9 + TERMS_RESERVED


def test_a_disk_that_does_not_take_it_is_a_fault(tmp_path: Path) -> None:
    """Nothing may be said in a term that nobody would remember."""
    reach = HighWaterMarkFile(tmp_path / "gone" / "reach")
    reach.want(Term(9), sole=False)
    with pytest.raises(StoreFailed, match="reach"):
        reach.keep(END)
    assert reach.kept == HighWaterMark()
