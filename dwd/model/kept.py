"""A folder of plain files that a node keeps because their home does not have them."""

import attrs


@attrs.frozen
class KeptFolder:
    """As it was found. Paths are as people are shown them."""

    path: str
    made: int  # seconds since 1970
    uid: int
    files: tuple[str, ...]  # from the volume's root
    size: int  # of these
    more: bool  # there are others
    notes: str  # the file that has what its files do not show; empty: there is none
