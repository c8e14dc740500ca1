"""The cryptographic libraries of this process. Each may have its own copy of OpenSSL, so each is asked separately."""

import ssl
from collections.abc import Callable
from contextlib import closing
from importlib import import_module

from dwd.wire.admin.compliance import LibraryRow


def libraries() -> tuple[LibraryRow, ...]:
    """Return the version and FIPS state of each library. Blocks."""
    return _row("Python ssl", _python), _row("cryptography", _cryptography), _row("SQLCipher", _sqlcipher)


def _row(name: str, probe: Callable[[], tuple[str, bool]]) -> LibraryRow:
    try:
        version, is_fips = probe()
    except (ImportError, AttributeError, LookupError, ValueError) as error:  # the interfaces differ between builds
        return LibraryRow(library=name, version=f"cannot be determined: {error}", fips_provider="unknown")
    return LibraryRow(library=name, version=version, fips_provider="loaded" if is_fips else "not loaded")


def _python() -> tuple[str, bool]:
    return ssl.OPENSSL_VERSION, bool(import_module("_hashlib").get_fips_mode())


def _cryptography() -> tuple[str, bool]:
    openssl = import_module("cryptography.hazmat.bindings._rust").openssl
    return f"{import_module('cryptography').__version__}, {openssl.openssl_version_text()}", openssl.is_fips_enabled()


def _sqlcipher() -> tuple[str, bool]:
    driver = import_module("sqlcipher3.dbapi2")
    try:
        with closing(driver.connect(":memory:")) as connection:
            connection.execute(f"""PRAGMA key = "x'{"0" * 64}'" """)  # the provider is chosen when a key is set
            version, provider, fips = (
                connection.execute(f"PRAGMA cipher_{name}").fetchall()[0][0]
                for name in ("version", "provider_version", "fips_status")
            )
    except driver.Error as error:
        raise LookupError(str(error)) from error
    return f"{version}, {provider}", bool(int(fips))
