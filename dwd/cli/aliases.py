"""The standard verb and flag for each idea, and their aliases.

Aliases exist only on the command line. The socket, REST, the audit log and stored jobs use the registered names.
"""

from collections.abc import Sequence
from typing import Final

_COMMANDS: Final = (("ls", "list"), ("add", "create"), ("rm", "remove", "delete"), ("ack", "acknowledge"))
_FLAGS: Final = (("--expires", "--expire"), ("--reason", "--comment"))
_MEANINGS: Final = {  # words that mean something else in other commands
    ("user credential revoke", "revoke"): "rm",
    ("alert silence", "--for"): "--expires",
    ("health mute", "--for"): "--expires",
    ("cve ignore", "--until"): "--expires",
}


def spellings(command: str, word: str) -> tuple[str, ...]:
    """Return every spelling of a command's verb or of one of its flags, with the standard one first."""
    meaning = _MEANINGS.get((command, word), word)
    synonyms = next((words for words in (*_COMMANDS, *_FLAGS) if meaning in words), ())
    return tuple(dict.fromkeys((*synonyms, word)))


def begins_with(words: Sequence[str], command: str) -> bool:
    """Return whether a command line begins with any spelling of a command."""
    *group, last = command.split()
    return any(list(words[: len(group) + 1]) == [*group, word] for word in spellings(command, last))
