"""Reads advisories from a file, a directory, a zip file or a URL. Nothing is extracted or executed."""

import hashlib
import os
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NoReturn, TypeAlias

from dwd.backup.io.directory_target import file_errors
from dwd.cve.core.advisory import Advisory, advisories_in, decode_advisories
from dwd.cve.core.exceptions import DAY_S
from dwd.cve.io.download import download, shown_url
from dwd.host.durable_files import read_beginning
from dwd.model.errors import BadRequest, ExtraMissing, NotFound
from dwd.model.units import MIB

_DOCUMENT_BYTES_MAX: Final = 16 * MIB
_ARCHIVE_BYTES_MAX: Final = 512 * MIB
_TOTAL_BYTES_MAX: Final = 2048 * MIB
_ENTRIES_MAX: Final = 500_000
_YAML_DEPTH_MAX: Final = 32
_YAML: Final = (".yaml", ".yml")

_Documents: TypeAlias = Iterator[tuple[str, bytes]]  # names and contents


def read_source(source: str, sha256: str, now: float) -> tuple[list[Advisory], int]:
    """Return the advisories in a source, and the number of documents without any. Raises Refusal, Fault."""
    advisories: list[Advisory] = []
    unrelated = size = 0
    shown = shown_url(source) if "://" in source else source
    with file_errors(shown):
        for name, raw in _documents(source, sha256):
            found = _advisories(name, raw, now)
            advisories += found
            unrelated += not found
            size += len(raw)
            if size > _TOTAL_BYTES_MAX or len(advisories) + unrelated > _ENTRIES_MAX:
                raise BadRequest(f"{shown} exceeds {_TOTAL_BYTES_MAX // MIB} MiB or {_ENTRIES_MAX} entries")
    return advisories, unrelated


def _advisories(name: str, raw: bytes, now: float) -> list[Advisory]:
    if len(raw) > _DOCUMENT_BYTES_MAX:
        raise BadRequest(f"{name} is larger than {_DOCUMENT_BYTES_MAX // MIB} MiB")
    try:
        found = advisories_in(_yaml_document(raw)) if name.lower().endswith(_YAML) else decode_advisories(raw)
    except BadRequest as error:
        raise BadRequest(f"{name}: {error}") from error
    for one in found:
        if one.affected and one.modified_s > now + DAY_S:  # the data would never go stale
            raise BadRequest(f"{name}: {one.id} was modified in the future ({one.modified}); check this host's clock")
    return found


def _yaml_document(raw: bytes) -> object:
    if find_spec("yaml") is None:
        raise ExtraMissing("advisories in YAML need PyYAML; install it with pip, or import them as JSON")
    yaml = import_module("yaml")
    loader = getattr(yaml, "CBaseLoader", yaml.BaseLoader)  # every scalar stays text, and tags have no effect
    depth = 0
    try:
        with closing(yaml.parse(raw, loader)) as events:
            for event in events:
                depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
                if depth > _YAML_DEPTH_MAX or isinstance(event, yaml.AliasEvent):
                    raise BadRequest(f"YAML aliases and more than {_YAML_DEPTH_MAX} levels are not supported")
        return yaml.load(raw, loader)
    except yaml.YAMLError as error:
        raise BadRequest(f"not valid YAML: {' '.join(str(error).split())}") from error


def _documents(source: str, sha256: str) -> _Documents:
    path = Path(source)
    if "://" in source:
        with tempfile.NamedTemporaryFile(prefix="dwd-cve-") as file:
            download(source, file, _ARCHIVE_BYTES_MAX)
            file.flush()
            yield from _in_file(Path(file.name), shown_url(source), sha256)
    elif path.is_file():
        yield from _in_file(path, source, sha256)
    elif not path.is_dir():
        raise NotFound(f"{source} is not a file or directory")
    elif sha256:
        raise BadRequest("--sha256 applies to a file or a URL, not to a directory")
    else:
        yield from _in_directory(path)


def _is_wanted(name: str) -> bool:
    is_hidden = any(part.startswith(".") and part != "." for part in name.split("/"))
    return not is_hidden and name.lower().endswith((".json", *_YAML))


def _in_directory(root: Path) -> _Documents:
    def fail(error: OSError) -> NoReturn:
        raise error

    for folder, folders, names in os.walk(root, onerror=fail):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        for path in (Path(folder, name) for name in sorted(filter(_is_wanted, names))):
            if not path.is_file():
                raise BadRequest(f"{path} is not a regular file")
            with file_errors(path):
                raw = read_beginning(path, min(path.stat().st_size, _DOCUMENT_BYTES_MAX) + 1)
            yield str(path), raw


def _in_file(path: Path, name: str, sha256: str) -> _Documents:
    if path.stat().st_size > _ARCHIVE_BYTES_MAX:
        raise BadRequest(f"{name} is larger than {_ARCHIVE_BYTES_MAX // MIB} MiB")
    with path.open("rb") as file:
        if sha256 and (digest := hashlib.file_digest(file, "sha256").hexdigest()) != sha256.lower():
            raise BadRequest(f"{name} has the SHA-256 digest {digest}, not {sha256}")
        file.seek(0)
        if not (raw := file.read(_DOCUMENT_BYTES_MAX + 1)).startswith(b"PK"):
            yield name, raw
            return
        try:
            with zipfile.ZipFile(file) as archive:
                for entry in (one for one in archive.infolist() if _is_wanted(one.filename)):
                    if entry.compress_type not in {zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED}:  # others are unbounded
                        raise BadRequest(f"{name}: {entry.filename} is compressed with a method other than deflate")
                    with archive.open(entry) as member:
                        yield f"{name}: {entry.filename}", member.read(_DOCUMENT_BYTES_MAX + 1)
        except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
            raise BadRequest(f"{name} is not a readable zip file: {error}") from error
