"""Write fences, which keep mounts and gateways from changing a tree that `dwfs import` replaces (ADR 63)."""

from enum import StrEnum
from typing import Final

STAGING: Final = b".%s.importing"  # the copy; just after the exchange, the original
ORIGINAL: Final = b"%s.before-import"
# Reading this unlisted attribute of a directory, followed by a stage, begins that stage. Without one, it is a query.
ATTRIBUTE: Final = b"dwfs.fence."
WRITERS_MAX: Final = 50_000  # in one report; a mount with more files open for writing does not answer


class FenceStage(StrEnum):
    """The stages of a fence. Every session answers the first two with the files that it has open for writing."""

    SURVEY = "survey"  # nothing is refused yet
    FROZEN = "frozen"  # no change is allowed, and no file can be opened for writing
    RETIRED = "retired"  # the tree has been replaced, and can only be read and removed
    LIFTED = "lifted"
