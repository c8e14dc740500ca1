"""How long anything may be cached, and when the kernel's copies have run out.

Alone on the volume (exclusive), answers may be cached for CACHE_LIFETIME_S. After a recall nothing is
cached any more, and the recall is answered once all that was handed out before has expired. Beside others,
dwfs keeps what its leases cover, and the kernel only attributes: those can be taken from it at any time, a name not
while its directory is locked by a call that may wait for the mount that waits for us.
"""

from typing import Final

from dwd.model.ids import InodeNumber
from dwfs.cache.leases import Leases

CACHE_LIFETIME_S: Final = 5.0  # of names, absent names and attributes in the kernel: how long a recall may take


class Coherence:
    """The state of one mount: exclusive until told otherwise. Times are monotonic seconds."""

    def __init__(self, leases: Leases) -> None:
        self.leases = leases
        self.exclusive = False
        self._spells = 0
        self._expires = 0.0

    @property
    def spell(self) -> int:
        """Which time without others' changes this is, from 1; 0: they may change anything.

        What the kernel learnt before it, and does not ask for again, may be old: how long an open file is, its pages.
        """
        return self._spells if self.exclusive else 0

    def trusts(self, number: InodeNumber) -> bool:
        """Whether what is known of an inode, and of its entries, may be an answer now."""
        return self.exclusive or self.leases.trusts(number)

    def may_keep(self, number: InodeNumber, asked: int) -> bool:
        """Whether nobody else can have changed an inode since it was asked for, after so many changes."""
        return self.exclusive or self.leases.covers(number, asked)

    def lifetime(self, now: float) -> float:
        """How long the kernel may cache the answer that is given now."""
        if not self.exclusive:
            return 0.0
        self._expires = now + CACHE_LIFETIME_S
        return CACHE_LIFETIME_S

    def welcome(self, *, exclusive: bool) -> None:
        """The daemon says whether other mounts change the volume; until now they may have."""
        self.exclusive = exclusive
        self._spells += 1

    def recall(self) -> None:
        """Nothing is cached from now on, but under leases."""
        self.exclusive = False

    def expires(self) -> float:
        """When the kernel will have forgotten all that it was allowed to cache."""
        return self._expires
