"""The FIPS probes of `require_fips` and of compliance reports.

Each library may have its own copy of OpenSSL, so each is asked separately. A library counts as being in FIPS mode if it
reports that mode and can compute a digest. OpenSSL also reports it if its configuration asks for FIPS algorithms but no
provider supplies them.
"""

import ctypes
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from importlib import import_module
from typing import Final

from dwd.model.errors import BadConfig

PYTHON: Final = "Python's OpenSSL"
CRYPTOGRAPHY: Final = "cryptography's OpenSSL"
DATA_PATH: Final = "the data path's OpenSSL"
SQLCIPHER: Final = "SQLCipher"
LIBPQ: Final = "libpq's OpenSSL"
AWS_CRT: Final = "the AWS CRT"
CLIENT_LIBRARIES: Final = (PYTHON, CRYPTOGRAPHY, DATA_PATH)  # mounts and gateways use the AWS CRT only for CRCs


def require_fips(libraries: Iterable[str] = CLIENT_LIBRARIES) -> None:
    """Raise BadConfig, naming each of the libraries that is not known to be in FIPS mode. Blocks."""
    if problems := [problem for library in libraries if (problem := _problem(library))]:
        raise BadConfig(
            f"require_fips is set, but {'; '.join(problems)}. Build each against an OpenSSL that is in FIPS mode, as "
            "docs/guides/encryption.md describes"
        )


def is_in_fips_mode(library: str) -> bool:
    """Probe one library. Blocks. Raises LookupError if its mode is unknown."""
    try:
        return _PROBES[library]()
    except Exception as error:  # builds of other projects fail in any way
        raise LookupError(" ".join(str(error).split())[:200]) from error


def sqlcipher_pragma(name: str) -> str:
    """Return a value that describes SQLCipher's provider. Blocks. Raises ImportError, LookupError."""
    driver = import_module("sqlcipher3.dbapi2")
    try:
        with closing(driver.connect(":memory:")) as connection:
            connection.execute(f"""PRAGMA key = "x'{"0" * 64}'" """)  # the provider is chosen when a key is set
            return str(connection.execute(f"PRAGMA {name}").fetchall()[0][0])
    except driver.Error as error:
        raise LookupError(str(error)) from error


def _problem(library: str) -> str:
    try:
        return "" if is_in_fips_mode(library) else f"{library} is not in FIPS mode"
    except LookupError as error:
        return f"{library} cannot be shown to be in FIPS mode ({error})"


def _python() -> bool:
    openssl = import_module("_hashlib")  # hashlib would fall back to Python's own algorithms
    return bool(openssl.get_fips_mode() and openssl.new("sha256").digest())


def _cryptography() -> bool:
    openssl = import_module("cryptography.hazmat.bindings._rust").openssl
    hashes = import_module("cryptography.hazmat.primitives.hashes")
    return bool(openssl.is_fips_enabled() and hashes.Hash(hashes.SHA256()).finalize())


def _data_path() -> bool:
    return _is_linked_to_fips(str(import_module("dwd.system.native._native").__file__))


def _sqlcipher() -> bool:
    return sqlcipher_pragma("cipher_fips_status") == "1"


def _libpq() -> bool:
    pq = import_module("psycopg.pq")
    if pq.__impl__ == "python":
        return _is_linked_to_fips(import_module("psycopg.pq.misc").find_libpq_full_path())
    return _is_linked_to_fips(str(sys.modules[pq.PGconn.__module__].__file__))


def _aws_crt() -> bool:
    return _is_linked_to_fips(str(import_module("_awscrt").__file__))


def _is_linked_to_fips(path: str) -> bool:
    """Probe the libcrypto that a shared object uses. A lookup in the object also searches its dependencies."""
    library = ctypes.CDLL(path)
    if hasattr(library, "EVP_default_properties_is_fips_enabled"):
        if not library.EVP_default_properties_is_fips_enabled(None):
            return False
        library.EVP_MD_fetch.restype = ctypes.c_void_p
        digest = library.EVP_MD_fetch(None, b"SHA2-256", None)
        library.EVP_MD_free(ctypes.c_void_p(digest))
        return digest is not None
    if hasattr(library, "FIPS_mode"):  # OpenSSL 1 and AWS-LC
        return bool(library.FIPS_mode())
    raise LookupError("it does not use a shared libcrypto")


_PROBES: Final[Mapping[str, Callable[[], bool]]] = {
    PYTHON: _python,
    CRYPTOGRAPHY: _cryptography,
    DATA_PATH: _data_path,
    SQLCIPHER: _sqlcipher,
    LIBPQ: _libpq,
    AWS_CRT: _aws_crt,
}
