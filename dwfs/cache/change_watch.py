"""The notice that native threads must stop answering a file's reads (dwfs.engine.native_reads).

Whoever changes a file, or ends the mount's right to cache it, reports that here before anyone can see the effect.
"""

from collections.abc import Callable, Iterable

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode


class ChangeWatch:
    """The watched files of one mount. `on_change` removes a file from them."""

    def __init__(self) -> None:
        self.watched: dict[InodeNumber, Inode] = {}
        self.on_change: Callable[[InodeNumber], object] = self.watched.pop

    def changed(self, numbers: Iterable[InodeNumber]) -> None:
        """Report that these files may change."""
        if self.watched:
            for number in self.watched.keys() & numbers:
                self.on_change(number)

    def all_changed(self) -> None:
        """Report that any file may change."""
        self.changed(self.watched)
