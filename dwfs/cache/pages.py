"""A page of a directory, kept by an open handle, so that a listing asks the daemon once a page, or not at all."""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import count, islice
from operator import attrgetter

from dwd.model.inode import Inode
from dwd.namespace import keys
from dwd.namespace.queries import Listed
from dwd.wire.messages import Entries

DOT_COOKIE = 1  # behind "."
DOT_DOT_COOKIE = 2  # behind ".."; names have greater ones
_COOKIE = attrgetter("cookie")


class DirectoryPage:
    """Entries behind one cookie, found again by any cookie within."""

    def __init__(self, start: int, entries: Entries) -> None:
        self._entries = entries.entries
        self._complete = entries.complete
        self._places = dict(zip((start, *map(_COOKIE, entries.entries)), count()))
        self._removed: set[bytes] = set()

    def holds(self, cookie: int) -> bool:
        """Whether what follows a cookie is here."""
        place = self._places.get(cookie)
        return place is not None and (place < len(self._entries) or self._complete)

    def behind(self, cookie: int) -> Iterator[Listed]:
        """The entries that follow a cookie and are still there."""
        entries = islice(self._entries, self._places[cookie], None)
        return filter(self._is_there, entries) if self._removed else entries

    def _is_there(self, entry: Listed) -> bool:
        return entry.name not in self._removed

    @property
    def end(self) -> int | None:
        """Where the next page starts; None when this is the last."""
        return None if self._complete or not self._entries else self._entries[-1].cookie

    def remove(self, name: bytes) -> None:
        """A name is gone since the page was read."""
        self._removed.add(name)


def whole_page(names: Collection[bytes], inodes: Sequence[Inode], cookie: int, seed: int) -> DirectoryPage | None:
    """What follows a cookie, of a directory that is known whole: in the daemon's order, with its cookies.

    None: two names have the same hash, and only the daemon says in which order they come (queries.list_rows).
    """
    cookies = keys.first_cookies(names, seed)
    if len(set(cookies)) < len(names):
        return None
    listed = sorted(map(Listed, names, cookies, inodes), key=_COOKIE)
    return DirectoryPage(cookie, Entries(tuple(listed[bisect_right(listed, cookie, key=_COOKIE) :]), complete=True))
