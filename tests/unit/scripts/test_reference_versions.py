"""The upgrade guide's table of cluster versions matches the code."""

import pytest

from dwd.model.cluster_version import FEATURES, NEWEST
from scripts import reference
from scripts.reference_text import Mismatch
from scripts.reference_versions import with_version_table

GUIDE = reference.UPGRADE_GUIDE.read_text(encoding="utf-8")


def test_the_committed_table_is_current():
    """If this fails, run scripts/reference and commit the result."""
    assert with_version_table(GUIDE) == GUIDE


def test_a_stale_table_is_reported_and_only_the_table_is_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(reference, "pages", dict)
    guide = tmp_path / "upgrades.md"
    guide.write_text(GUIDE.replace("; degraded writes;", ";"), encoding="utf-8")
    assert reference.main(["--check"], tmp_path, guide) == 1
    assert reference.main([], tmp_path, guide) == 0
    assert guide.read_text(encoding="utf-8") == GUIDE


def test_a_version_without_features_fails(monkeypatch):
    monkeypatch.delitem(FEATURES, NEWEST)
    with pytest.raises(Mismatch, match=f"version {NEWEST} has no features"):
        with_version_table(GUIDE)


def test_a_guide_without_the_table_fails():
    with pytest.raises(Mismatch, match="has 0 tables"):
        with_version_table("# Upgrades\n")
