"""Reads OSV advisories and NVD records from a source. Nothing is extracted or executed."""

import gzip
import time
import zipfile
import zlib
from collections.abc import Callable
from contextlib import closing
from importlib import import_module
from importlib.util import find_spec
from typing import IO, Final
from urllib.parse import parse_qs, urlsplit

import attrs

from dwd.model.errors import BadRequest, ExtraMissing
from dwd.model.units import DAY_S, MIB
from dwd.security.cve.core.advisory import Advisory, advisories_in, decode_advisories
from dwd.security.cve.core.nvd import NvdRecord
from dwd.security.cve.core.nvd_stream import HEAD_BYTES, Page, decode_nvd, is_nvd
from dwd.security.cve.io.documents import YAML_SUFFIXES, documents
from dwd.security.cve.io.download import shown_url
from dwd.system.host.durable_files import file_errors
from dwd.wire.admin.protocol import Progress

_DOCUMENT_BYTES_MAX: Final = 16 * MIB
_OSV_BYTES_MAX: Final = 2048 * MIB
_NVD_BYTES_MAX: Final = 8192 * MIB
_ENTRIES_MAX: Final = 500_000
_RECORDS_MAX: Final = 2_000_000
_RANGES_MAX: Final = 1_000_000
_PAGES_MAX: Final = 1000
_PAGE_PAUSE_S: Final = 6.0  # NVD allows five requests in 30 s without an API key
_YAML_DEPTH_MAX: Final = 32


@attrs.define
class Contents:
    """What a source holds."""

    advisories: list[Advisory] = attrs.Factory(list)
    records: list[NvdRecord] = attrs.Factory(list)
    pages: list[Page] = attrs.Factory(list)  # one for each NVD document
    unrelated: int = 0  # documents of neither kind

    @property
    def missing_records(self) -> int:
        """The number of records in the pages of NVD queries that the source lacks."""
        counts: dict[int, dict[int, int]] = {}
        for page in self.pages:
            counts.setdefault(page.total, {})[page.start] = page.count
        return sum(max(0, total - sum(by_start.values())) for total, by_start in counts.items())


def read_source(source: str, sha256: str, now: float, show: Callable[[Progress], None]) -> Contents:
    """Read a source. The URL of a query to NVD's API is followed through all its pages. Raises Refusal, Fault."""
    reader, url = _Reader(now, show), urlsplit(source) if "://" in source else None
    reader.read_all(source, sha256)
    pages = reader.contents.pages
    if url and not sha256 and len(pages) == 1 and "startIndex" not in parse_qs(url.query):
        while pages[-1].count and (start := pages[-1].start + pages[-1].count) < pages[-1].total:
            if len(pages) >= _PAGES_MAX:
                raise BadRequest(f"{shown_url(source)} has more than {_PAGES_MAX} pages")
            time.sleep(_PAGE_PAUSE_S)
            reader.read_all(url._replace(query=f"{url.query}&startIndex={start}".lstrip("&")).geturl(), "")
            if pages[-1].start != start:
                raise BadRequest(f"{shown_url(source)} did not return the page that begins at record {start}")
    return reader.contents


@attrs.define
class _Reader:
    """Collects the contents of documents, within limits on their total size."""

    _now: float
    _show: Callable[[Progress], None]
    contents: Contents = attrs.Factory(Contents)
    _osv_bytes: int = 0
    _nvd_bytes: int = 0
    _ranges: int = 0

    def read_all(self, source: str, sha256: str) -> None:
        self._show_progress()
        with file_errors(shown_url(source) if "://" in source else source), closing(documents(source, sha256)) as found:
            for name, file in found:
                try:
                    self._read(name, file)
                except BadRequest as error:
                    raise BadRequest(f"{name}: {error}") from error
                except (gzip.BadGzipFile, zipfile.BadZipFile, zlib.error, EOFError) as error:
                    raise BadRequest(f"{name} is not in a readable gzip or zip file: {error}") from error

    def _read(self, name: str, file: IO[bytes] | gzip.GzipFile) -> None:
        head = file.read(HEAD_BYTES)
        if is_nvd(head):
            self._read_nvd(head, file.read)
        else:
            rest = file.read(_DOCUMENT_BYTES_MAX) if len(head) == HEAD_BYTES else b""
            self._read_osv(name, head + rest)
        contents = self.contents
        if len(contents.advisories) + len(contents.pages) + contents.unrelated > _ENTRIES_MAX:
            raise BadRequest(f"the source exceeds {_ENTRIES_MAX} entries")

    def _read_osv(self, name: str, raw: bytes) -> None:
        self._osv_bytes += len(raw)
        if len(raw) > _DOCUMENT_BYTES_MAX:
            raise BadRequest(f"the document is larger than {_DOCUMENT_BYTES_MAX // MIB} MiB")
        if self._osv_bytes > _OSV_BYTES_MAX:
            raise BadRequest(f"the source exceeds {_OSV_BYTES_MAX // MIB} MiB")
        found = advisories_in(_yaml_document(raw)) if name.lower().endswith(YAML_SUFFIXES) else decode_advisories(raw)
        for advisory in found:
            if advisory.affected:
                self._check_past(advisory.id, advisory.modified_s)
        self.contents.advisories += found
        self.contents.unrelated += not found
        self._show_progress()

    def _read_nvd(self, head: bytes, read_rest: Callable[[int], bytes]) -> None:
        unread = [head]

        def read(size: int) -> bytes:
            raw = unread.pop() if unread else read_rest(size)
            self._nvd_bytes += len(raw)
            if self._nvd_bytes > _NVD_BYTES_MAX:
                raise BadRequest(f"the source exceeds {_NVD_BYTES_MAX // MIB} MiB")
            self._show_progress()
            return raw

        page = decode_nvd(read, self._keep)
        self._check_past("the document", page.generated)
        self.contents.pages.append(page)

    def _keep(self, record: NvdRecord) -> None:
        self._check_past(record.id, record.modified)
        self._ranges += len(record.ranges)
        if len(self.contents.records) >= _RECORDS_MAX or self._ranges > _RANGES_MAX:
            raise BadRequest(f"the source exceeds {_RECORDS_MAX} NVD records or {_RANGES_MAX} version ranges")
        self.contents.records.append(record)

    def _check_past(self, subject: str, modified: float) -> None:
        if (skew_s := modified - self._now) > DAY_S:  # the data would never go stale
            raise BadRequest(f"{subject} was modified {skew_s / DAY_S:.0f} days in the future; check this host's clock")

    def _show_progress(self) -> None:
        self._show(Progress(len(self.contents.advisories) + len(self.contents.records), 0, "records", "read"))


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
