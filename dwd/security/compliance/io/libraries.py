"""The cryptographic libraries of this process."""

import ssl
from collections.abc import Callable
from importlib import import_module

from dwd.system.host import fips
from dwd.system.native import _native
from dwd.wire.admin.compliance import LibraryRow


def libraries() -> tuple[LibraryRow, ...]:
    """Return the version and FIPS state of each library. Blocks."""
    return (
        _row("Python ssl", fips.PYTHON, lambda: ssl.OPENSSL_VERSION),
        _row("cryptography", fips.CRYPTOGRAPHY, _cryptography_version),
        _row("SQLCipher", fips.SQLCIPHER, _sqlcipher_version),
        _row("Native data path", fips.DATA_PATH, lambda: _native.OPENSSL_VERSION),
    )


def _row(name: str, library: str, read_version: Callable[[], str]) -> LibraryRow:
    try:
        version, is_fips = read_version(), fips.is_in_fips_mode(library)
    except (ImportError, AttributeError, LookupError, ValueError) as error:  # the interfaces differ between builds
        return LibraryRow(library=name, version=f"cannot be determined: {error}", fips_provider="unknown")
    return LibraryRow(library=name, version=version, fips_provider="loaded" if is_fips else "not loaded")


def _cryptography_version() -> str:
    openssl = import_module("cryptography.hazmat.bindings._rust").openssl
    return f"{import_module('cryptography').__version__}, {openssl.openssl_version_text()}"


def _sqlcipher_version() -> str:
    return ", ".join(map(fips.sqlcipher_pragma, ("cipher_version", "cipher_provider_version")))
