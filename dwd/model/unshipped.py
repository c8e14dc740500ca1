"""A directory of plain files that a node preserves because the primary region does not have them."""

import attrs


@attrs.frozen
class UnshippedDirectory:
    """The result of scanning such a directory. Paths are escaped for display."""

    path: str
    made: int  # Unix time in seconds
    uid: int
    files: tuple[str, ...]  # relative to the volume root
    size: int  # total size of the listed files
    more: bool  # the list is truncated
    notes: str  # file describing what the files alone do not show; empty if there is none
    is_sealed: bool = False  # the files are encrypted, and must be extracted
