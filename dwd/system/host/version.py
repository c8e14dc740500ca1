"""The version of the installed package."""

from functools import cache
from typing import Final

DISTRIBUTION: Final = "datawarehouse-fs"


@cache
def program_version() -> str:
    """Return the version of the installed package."""
    import importlib.metadata  # noqa: PLC0415 - slow to import, and most commands do not need it

    try:
        return importlib.metadata.version(DISTRIBUTION)
    except importlib.metadata.PackageNotFoundError:
        return "0+not-installed"  # running from a source checkout
