"""The value of --metadata: the URL of the PostgreSQL database that keeps the log. It can contain a password."""

from typing import Final

from dwd.model.errors import BadConfig

EMBEDDED: Final = "embedded"  # the log is kept only in the data directory
METADATA_VARIABLE: Final = "DWFS_METADATA"  # passes the value to a daemon without showing it in the process list
METADATA_HELP: Final = (
    f"keep the log in PostgreSQL at postgresql://USER@HOST/DATABASE, which needs a bucket; {EMBEDDED} moves it back"
)
_SCHEMES: Final = ("postgresql://", "postgres://")
_CHARACTERS_MAX: Final = 4096


def database_url(text: str) -> str:
    """Check the value of --metadata and return it without surrounding space. Raises BadConfig."""
    url = text.strip()
    if url == EMBEDDED:
        return url
    if not (url.startswith(_SCHEMES) and url.isprintable() and len(url) <= _CHARACTERS_MAX):
        raise BadConfig(f"--metadata must be postgresql://USER@HOST:PORT/DATABASE or {EMBEDDED}")
    authority, _, rest = url.partition("://")[2].partition("/")
    is_split = "@" in rest.partition("?")[0] or ("@" in rest and "@" not in authority and not _ends_in_port(authority))
    if authority.count("@") > 1 or is_split:  # the driver's error would quote part of the password
        raise BadConfig("--metadata: write @ and / in a user name or password as %40 and %2F")
    return url


def _ends_in_port(authority: str) -> bool:
    return ":" not in authority or authority.rpartition(":")[2].isdecimal()


def shown_database(url: str) -> str:
    """Return a checked URL without its user, password and parameters."""
    scheme, separator, rest = url.partition("://")
    authority, slash, path = rest.partition("/")
    return f"{scheme}{separator}{authority.rpartition('@')[2]}{slash}{path}".partition("?")[0]
