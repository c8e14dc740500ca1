"""The upgrade guide's table of cluster versions, generated from the list that `dwd upgrade status` uses."""

import re
from typing import Final

from dwd.model.cluster_version import BASELINE, FEATURES, NEWEST
from scripts.reference_text import Mismatch, markdown_table

_TABLE: Final = re.compile(r"^\| Cluster version \| Enables \|(?:\n\|.*)*", re.MULTILINE)
_CODE: Final = re.compile(r"\b[A-Z]+_[A-Z]+\b|--\w+|\.snapshots")


def with_version_table(guide: str) -> str:
    """Return the text of the upgrade guide with a current table. Raises Mismatch."""
    rows = [(str(BASELINE), "The features of the first release")]
    for version in range(BASELINE + 1, NEWEST + 1):
        if not FEATURES.get(version):
            raise Mismatch(f"cluster version {version} has no features; list them in dwd/model/cluster_version.py")
        features = _CODE.sub(r"`\g<0>`", "; ".join(FEATURES[version]))
        rows.append((str(version), features[0].upper() + features[1:]))
    text, count = _TABLE.subn(lambda _: markdown_table(("Cluster version", "Enables"), rows), guide)
    if count != 1:
        raise Mismatch(f"the upgrade guide has {count} tables headed `| Cluster version | Enables |`; it needs one")
    return text
