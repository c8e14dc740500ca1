"""Which names a directory cannot have: nearly every create looks for one that is not there, and SQLite takes 6 µs.

Rules: the key of every entry that is put sets a bit, and so do those that the file has when a directory is surveyed.
A key of a surveyed directory whose bit is not set is in no place; of any other nothing is said. No bit is cleared:
a filter that is spent gives way to a new one. Only small directories are surveyed; one that grows afterwards stays so.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from dwd.namespace import keys

ENTRIES: Final = b"D"  # the table
_DIRECTORY_BYTES: Final = 9  # with so many all keys of one directory begin
_BITS: Final = 1 << 23  # 1 MiB
_NAMES_MAX: Final = 1 << 20  # then one bit in eight is set, and so many looks are in vain
_DIRECTORIES_MAX: Final = 16_384  # 1.3 MiB; no more are surveyed
_SURVEY_ROWS: Final = 256  # 0.1 ms; of a directory with so many nothing is said


class NameFilter:
    """Of one store, for its owner's thread. Keys of other tables are passed over."""

    def __init__(
        self, keys_in_file: Callable[[bytes, bytes, int], Sequence[bytes]], unwritten: Iterable[bytes]
    ) -> None:
        """`keys_in_file`: of a range, so many at most. `unwritten`: all that were put, and may not be in the file."""
        self._keys_in_file = keys_in_file
        self._bits = bytearray(_BITS // 8)
        self._names = 0
        self._is_whole: dict[bytes, bool] = {}  # of each directory that was surveyed
        for key in unwritten:
            self.add(key)

    @property
    def is_spent(self) -> bool:
        """Whether a new one would be of more use."""
        return self._names >= _NAMES_MAX or len(self._is_whole) >= _DIRECTORIES_MAX

    def add(self, key: bytes) -> None:
        """There may be such a row from now on."""
        if key[:1] == ENTRIES:
            bit = hash(key) % _BITS
            self._bits[bit >> 3] |= 1 << (bit & 7)
            self._names += 1

    def lacks(self, key: bytes) -> bool:
        """Whether there is no such row for certain."""
        if not self._is_whole.get(key[:_DIRECTORY_BYTES]):
            return False
        bit = hash(key) % _BITS
        return not self._bits[bit >> 3] & 1 << (bit & 7)

    def missed(self, key: bytes) -> None:
        """The file was asked for a row in vain: more will be, in that directory. Raises what reading the file does."""
        directory = key[:_DIRECTORY_BYTES]
        is_entry = len(key) > _DIRECTORY_BYTES and key[:1] == ENTRIES
        if not is_entry or directory in self._is_whole or len(self._is_whole) >= _DIRECTORIES_MAX:
            return
        found = self._keys_in_file(*keys.rows_of(ENTRIES, keys.number_of(key)), _SURVEY_ROWS)
        self._is_whole[directory] = len(found) < _SURVEY_ROWS
        for one in found:
            self.add(one)
