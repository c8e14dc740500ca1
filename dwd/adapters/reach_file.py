"""How far a replica has gone, in the data folder (ports.ReachKeeper): read when its log is opened.

It is durable before anything leaves in a later term than it says, or of a longer log.
"""

import logging
import threading
from pathlib import Path

from dwd.adapters.durable_files import read_small, replace_file
from dwd.codec.reach import Reach, decode_reach, encode_reach
from dwd.model.errors import CorruptIdentity, StoreFailed
from dwd.model.ids import Term
from dwd.ports import WalEnd
from dwd.raft.recovering import term_bound

_log = logging.getLogger(__name__)


class ReachFile:
    """One for each node; want() is for its loop, keep() for the threads that sync its log."""

    def __init__(self, path: Path) -> None:
        """Blocks. Raises FormatTooNew, StoreFailed."""
        self._path = path
        self._kept = _read(path)
        self._bound = self._kept.bound
        self._writing = threading.Lock()

    @property
    def kept(self) -> Reach:
        """What is durable."""
        return self._kept

    @property
    def end(self) -> WalEnd:
        """How long the log was at least."""
        return WalEnd(self._kept.file, self._kept.length)

    def want(self, term: Term, *, sole: bool) -> None:
        """What is written next is said in this term, or to nobody. Never blocks."""
        self._bound = term_bound(self._bound, term, sole=sole)

    def begin(self, end: WalEnd) -> None:
        """Make durable what was wanted last, and that the log is so long now. Blocks. Raises StoreFailed."""
        with self._writing:
            self._put(end)

    def keep(self, end: WalEnd) -> None:
        """The same; if it was longer, it stays so: several threads sync. Blocks. Raises StoreFailed."""
        with self._writing:
            kept, bound = self._kept, self._bound
            if bound != kept.bound or (bound and (end.file, end.length) > (kept.file, kept.length)):  # nearly never
                self._put(max(end, self.end))

    def _put(self, end: WalEnd) -> None:
        bound = self._bound
        reach = Reach(bound, end.file, end.length) if bound else Reach()
        if reach == self._kept:
            return
        try:
            replace_file(self._path, encode_reach(reach))
        except OSError as error:
            raise StoreFailed(f"{self._path}: {error.strerror}") from error
        self._kept = reach


def _read(path: Path) -> Reach:
    try:
        return decode_reach(read_small(path))
    except FileNotFoundError:
        return Reach()
    except CorruptIdentity as fault:
        _log.warning("%s cannot be used, and is written anew: %s", path, fault)
        return Reach()
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}") from error
