"""Answers of which the daemon has said that they last (dwd/services/files/lasting.py), by their questions.

They are what the daemon would say now only while nothing of this mount is unanswered, and nothing of the daemon unread.
"""

from typing import Final

from dwd.wire.messages import Found, GetInode, Lasting, Lookup, Request

ANSWERS_MAX: Final = 4096  # then all go: a walk has no use for those of long ago
_FRAME_BYTES: Final = 2048  # what Linux counts for a message of a unix socket beside its bytes, at most
_ROOMY_BYTES: Final = 32 * 1024  # a socket with so little in it is not full: it takes 208 KiB and more


class LastingAnswers:
    """Of one connection."""

    def __init__(self) -> None:
        self._found: dict[Request, Found] = {}

    def keep(self, question: Request | None, answer: Lasting) -> Found:
        """What an answer says. `question`: None if nobody waits for it any more."""
        found = Found(answer.inode)
        if len(self._found) >= ANSWERS_MAX:
            self.clear()
        if question is not None:
            self._found[question] = found
        if answer.inode is not None:
            self._found[GetInode(answer.inode.number)] = found
        return found

    def recall(self, question: Request) -> Found | None:
        """What was said to it; None: nothing that lasts."""
        if self._found and (type(question) is GetInode or type(question) is Lookup):
            return self._found.get(question)
        return None

    def found_waiting(self, frames: int, size: int) -> None:
        """So much was in the socket at once. If that was full, Stirred may wait at the daemon, unseen from here."""
        if frames * _FRAME_BYTES + size > _ROOMY_BYTES:
            self.clear()

    def clear(self) -> None:
        """None of them lasts any more."""
        self._found.clear()
