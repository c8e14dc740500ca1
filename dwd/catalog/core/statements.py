"""Checks of a query and its values that need no database.

They give early, clear errors. Safety does not depend on them: the child's authorizer decides what runs.
"""

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from dwd.catalog.core.messages import Bindings, Value
from dwd.catalog.core.schema import INTEGER_MAX
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import SqlDenied, SqlInvalid

_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|(?:'[^']*(?:'|\Z))+|(?:"[^"]*(?:"|\Z))+|`[^`]*(?:`|\Z)|\[[^\]]*(?:\]|\Z)|\w+|\S""",
    re.DOTALL,
)
_OTHER_STATEMENTS: Final = frozenset(
    {
        *("ALTER", "ANALYZE", "ATTACH", "BEGIN", "COMMIT", "CREATE", "DELETE", "DETACH", "DROP", "END", "EXPLAIN"),
        *("INSERT", "PRAGMA", "REINDEX", "RELEASE", "REPLACE", "ROLLBACK", "SAVEPOINT", "UPDATE", "VACUUM"),
    }
)
# Only numbers that SQLite converts back to the same text, so that a comparison with a text column works too.
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_DECIMAL: Final = re.compile(r"(?=.{,16}\Z)(?!-?0\.0000)-?(?:0|[1-9][0-9]*)\.[0-9]*[1-9]|(?:0|-?[1-9][0-9]{,13})\.0")


def tokens(query: str) -> list[str]:
    """Split a query into words, quoted strings, comments and single characters."""
    return _TOKEN.findall(query)


def is_comment(token: str) -> bool:
    """Return whether a token is a comment."""
    return token.startswith(("--", "/*"))


def check_statement(query: str) -> None:
    """Raise SqlDenied for several statements or one that is not a query, and SqlInvalid for none."""
    words = [token.upper() for token in tokens(query) if not is_comment(token)]
    while words and words[-1] == ";":
        words.pop()
    if not words:
        raise SqlInvalid("the query is empty")
    if words[0] in _OTHER_STATEMENTS:
        raise SqlDenied(f"{words[0]} is not allowed; only SELECT is")
    if ";" in words:
        raise SqlDenied("only one statement is allowed")


def may_read_segments(query: str) -> bool:
    """Return whether a query names the table of segments or of shards. SQLite accepts any kind of quotes."""
    return any(token.strip("'\"`[]").lower() in {"segments", "shards"} for token in tokens(query))


def parse_bindings(params: Sequence[str], document: str) -> Bindings:
    """Return the values of --param or --bind. Raises SqlInvalid."""
    if not document:
        return tuple(map(_typed, params))
    if params:
        raise SqlInvalid("give either --param or --bind")
    try:
        bindings: Bindings = msgspec.json.decode(document, type=Bindings)
    except (*UNDECODABLE, UnicodeEncodeError) as error:
        raise SqlInvalid(f"the values must be a JSON array or object of strings, numbers and null: {error}") from error
    if any(isinstance(value, int) and not -INTEGER_MAX - 1 <= value <= INTEGER_MAX for value in values_of(bindings)):
        raise SqlInvalid("an integer value must fit in 64 bits")
    return bindings


def values_of(bindings: Bindings) -> tuple[Value, ...]:
    """Return the values without their names."""
    return tuple(bindings.values()) if isinstance(bindings, dict) else bindings


def _typed(text: str) -> Value:
    if _INTEGER.fullmatch(text) and abs(int(text)) <= INTEGER_MAX:
        return int(text)
    return float(text) if _DECIMAL.fullmatch(text) else text
