"""Which files the kernel may open again with the pages that it has of them.

It compares length and time, which `cp -p` sets back: so what it has from a time when others could change the volume
goes at the first opening since. Bound: FILES_MAX files remembered; then all begin anew.
"""

from typing import Final

from dwd.model.ids import InodeNumber

FILES_MAX: Final = 1 << 17  # about 8 MiB


class KeptPages:
    """What has been opened in this spell without others' changes (Coherence.spell)."""

    def __init__(self) -> None:
        self._spell = 0
        self._opened: set[InodeNumber] = set()

    def open(self, number: InodeNumber, spell: int) -> bool:
        """A file is opened, or made; whether the kernel may keep the pages that it has."""
        if spell <= 1:
            return spell == 1  # the first: the kernel has nothing from before
        if spell != self._spell or len(self._opened) >= FILES_MAX:
            self._spell = spell
            self._opened.clear()
        is_known = number in self._opened
        self._opened.add(number)
        return is_known


class RefusedPages:
    """Files to which bytes were written that could not be stored: the kernel has those in its pages all the same."""

    def __init__(self) -> None:
        self._files: dict[InodeNumber, None] = {}

    def add(self, number: InodeNumber) -> None:
        """Of too many the oldest is forgotten."""
        self._files[number] = None
        if len(self._files) > FILES_MAX:
            del self._files[next(iter(self._files))]

    def take(self, number: InodeNumber) -> bool:
        """A file is opened; whether its pages have to go."""
        is_refused = number in self._files
        if is_refused:
            del self._files[number]
        return is_refused
