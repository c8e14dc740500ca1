"""The native libraries inside the installed wheels, and the system's. Versions are read from the libraries."""

import ctypes
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from dwd.security.cve.core.pins import Pin
from dwd.system.native import _native
from dwd.wire.admin.cve import NativeLibrary

PRODUCT: Final = "datawarehouse-fs"
_log: Final = logging.getLogger("dwd.cve")
_BUNDLED: Final = re.compile(r"[^/]+\.libs/(lib[^/]+?)(?:-[0-9a-f]{8}|-pyeclib)*\.so[.\d]*")


def _attribute(module: str, name: str) -> str:
    value = getattr(import_module(module), name)
    value = value() if callable(value) else value
    return ".".join(map(str, value)) if isinstance(value, tuple) else str(value)


def _bundled(package: str) -> dict[str, Path]:
    """Return the shared libraries that were copied into a wheel, by name."""
    matches = ((_BUNDLED.fullmatch(str(file)), file) for file in metadata.files(package) or ())
    return {found[1]: Path(file.locate()) for found, file in matches if found}


def _call(library: str, function: str, *arguments: int) -> str:
    call = getattr(ctypes.CDLL(library), function)
    call.restype = ctypes.c_char_p
    return str(call(*arguments).decode(errors="replace"))


def _call_bundled(package: str, library: str, function: str, *arguments: int) -> str:
    return _call(str(_bundled(package)[library]), function, *arguments)


def _sqlcipher(pragma: str) -> str:
    with closing(import_module("sqlcipher3").connect(":memory:")) as connection:
        connection.execute("PRAGMA key = 'unused'")  # the provider is loaded with the first key
        return str(connection.execute(f"PRAGMA {pragma}").fetchone()[0])


def _cryptography_openssl() -> str:
    return str(import_module("cryptography.hazmat.backends.openssl").backend.openssl_version_text())


def _libfuse() -> str:
    """Ask pyfuse3's extension, which resolves the symbol in the libfuse that it is linked to, whatever its soname."""
    spec = find_spec("pyfuse3")
    for library in filter(None, (spec.origin if spec else None, "libfuse3.so.4")):
        with suppress(OSError, AttributeError):  # the last candidate reports the failure
            return _call(library, "fuse_pkgversion")
    return _call("libfuse3.so.3", "fuse_pkgversion")


def _libpq() -> str:
    number = ctypes.CDLL(str(_bundled("psycopg-binary")["libpq"])).PQlibVersion()
    return f"{number // 10000}.{number % 10000}"


def _liberasurecode() -> str:
    number = ctypes.CDLL(str(_bundled("pyeclib")["liberasurecode"])).liberasurecode_get_version()
    return ".".join(map(str, number.to_bytes(3)))


def _aws_lc() -> str:
    spec = find_spec("_awscrt")
    found = re.search(rb"AWS-LC (\d[\d.]+)", Path(spec.origin).read_bytes()) if spec and spec.origin else None
    return found[1].decode(errors="replace") if found else ""


# By package, with "" for the system. A library that does not reveal its version has the probe `str`.
_PROBES: Final[Mapping[str, Mapping[str, Callable[[], str]]]] = {
    "": {
        "libfuse": _libfuse,
        "OpenSSL": partial(_attribute, "ssl", "OPENSSL_VERSION"),
        "SQLite": partial(_attribute, "sqlite3", "sqlite_version"),
        "expat": partial(_attribute, "pyexpat", "EXPAT_VERSION"),
        "zlib": partial(_attribute, "zlib", "ZLIB_RUNTIME_VERSION"),
    },
    "apsw": {"SQLite": partial(_attribute, "apsw", "sqlite_lib_version")},
    "awscrt": {"aws-crt": partial(_attribute, "awscrt", "__version__"), "AWS-LC": _aws_lc, "s2n-tls": str},
    "blake3": {"BLAKE3": str},
    "cffi": {"libffi": str},
    "cryptography": {"OpenSSL": _cryptography_openssl},
    "lxml": {
        "libxml2": partial(_attribute, "lxml.etree", "LIBXML_VERSION"),
        "libxslt": partial(_attribute, "lxml.etree", "LIBXSLT_VERSION"),
    },
    "psycopg-binary": {
        "libpq": _libpq,
        "OpenSSL": partial(_call_bundled, "psycopg-binary", "libcrypto", "OpenSSL_version", 0),
    },
    "pyeclib": {
        "ISA-L": partial(_call_bundled, "pyeclib", "libisal", "isal_get_version_str"),
        "liberasurecode": _liberasurecode,
    },
    "sqlcipher3": {
        "SQLCipher": partial(_sqlcipher, "cipher_version"),
        "SQLite": partial(_attribute, "sqlcipher3", "sqlite_version"),
        "OpenSSL": partial(_sqlcipher, "cipher_provider_version"),
    },
    "xxhash": {"xxHash": partial(_attribute, "xxhash", "XXHASH_VERSION")},
    "zstandard": {"zstd": partial(_attribute, "zstandard", "ZSTD_VERSION")},
}
_FILES_OF: Final = {"OpenSSL": ("libcrypto", "libssl"), "ISA-L": ("libisal",)}


def native_libraries(pins: Sequence[Pin]) -> tuple[NativeLibrary, ...]:
    """List the libraries of the packages and of the system. Only an installed version can be inspected."""
    listed = [library for pin in (*pins, Pin("", "")) for library in _libraries(pin)]
    return (*listed, *(library for library in _data_path_libraries() if library not in listed))


def _data_path_libraries() -> Iterator[NativeLibrary]:
    """Yield the libraries of the product's own extension. Python may have been built with another OpenSSL."""
    yield NativeLibrary(library="OpenSSL", version=_probed("OpenSSL", lambda: _native.OPENSSL_VERSION), package="")
    yield NativeLibrary(library="zstd", version=_native.ZSTD_VERSION, package="")
    yield NativeLibrary(library="xxHash", version=_native.XXHASH_VERSION, package=PRODUCT)


def _libraries(pin: Pin) -> Iterator[NativeLibrary]:
    probes = _PROBES.get(pin.name, {})
    is_installed = not pin.name or _installed_version(pin.name) == pin.version
    for name, probe in probes.items():
        yield NativeLibrary(library=name, version=_probed(name, probe) if is_installed else "", package=pin.name)
    if pin.name and is_installed:
        listed = {file for name in probes for file in _FILES_OF.get(name, (name,))}
        for name in sorted(_bundled(pin.name).keys() - listed):
            yield NativeLibrary(library=name, version="", package=pin.name)


def _installed_version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _probed(name: str, probe: Callable[[], str]) -> str:
    try:
        found = re.search(r"\d+(\.\d+)+(z?[a-z]\b)?", probe())
    except Exception as error:  # noqa: BLE001 - builds of other projects fail in any way; the version is then unknown
        _log.warning("cannot read the version of %s: %r", name, error)
        return ""
    return found[0] if found else ""
