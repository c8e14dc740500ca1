"""The default run has a test with real processes for each guarantee in the manual."""

import ast
import re
from pathlib import Path

import pytest

from tests.harness.tiers import DETERMINISTIC_AREAS

ROOT = Path(__file__).parents[2]
GUARANTEES = re.split(r"^\d+\. \*\*", (ROOT / "docs/concepts/guarantees.md").read_text(), flags=re.MULTILINE)[1:]


def has_default_test(source):
    statements = [ast.unparse(node) for node in ast.parse(source).body]
    if any(text.startswith("pytestmark") and "mark.long" in text for text in statements):
        return False
    return any("def test_" in text and "@pytest.mark.long" not in text for text in statements)


@pytest.mark.parametrize("guarantee", GUARANTEES, ids=lambda text: text.partition(".")[0])
def test_a_guarantee_cites_a_system_test_of_the_default_run(guarantee):
    cited = re.findall(r"`(tests/(\w+)/\S+\.py)`", guarantee)
    assert any(area not in DETERMINISTIC_AREAS and has_default_test((ROOT / path).read_text()) for path, area in cited)


@pytest.mark.parametrize("marker", ["pytestmark = [pytest.mark.long]", "@pytest.mark.long"])
def test_a_long_test_does_not_count(marker):
    assert not has_default_test(f"{marker}\ndef test_rule(): ...")
