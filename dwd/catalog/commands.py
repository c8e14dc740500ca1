"""The handlers of `dwd sql` and `dwd usage`."""

import posixpath
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import attrs
import trio

from dwd.catalog.core import limits
from dwd.catalog.core.messages import Answered, Bindings, QueryJob, Row
from dwd.catalog.core.names import escaped
from dwd.catalog.core.rate_limit import RateLimit
from dwd.catalog.core.schema import INTEGER_MAX, USAGE_QUERY
from dwd.catalog.core.statements import check_statement, may_read_segments, parse_bindings
from dwd.catalog.core.suspicion import suspicion
from dwd.catalog.projections import Projection, Projections, Summary
from dwd.model.caller import CALLER
from dwd.model.errors import DwError, NotFound, Overloaded, RateLimited, Refusal, SqlDenied, SqlInvalid, SqlLimit
from dwd.model.escaping import read_name
from dwd.security.audit.trail import AuditTrail
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire import health
from dwd.wire.admin.catalog import TIMEOUT_S_DEFAULT, SqlReport, SqlRequest, UsageReport, UsageRequest, UsageRow

_OUTCOMES: Final[dict[type[DwError], str]] = {
    SqlDenied: "denied",
    SqlInvalid: "invalid",
    SqlLimit: "limit",
    RateLimited: "busy",
    Overloaded: "busy",
}


@attrs.define(eq=False)
class CatalogCommands:
    """The queries of one node."""

    _projections: Projections
    _trail: AuditTrail
    _flush: Callable[[], Awaitable[list[str]]]  # returns the mounts that did not respond
    _run_query: Callable[[QueryJob], Awaitable[Answered]]
    outcomes: Counter[str] = attrs.field(factory=Counter)
    suspicious: int = 0
    _rate: RateLimit = attrs.field(factory=RateLimit)
    _children: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(limits.QUERIES_AT_ONCE))
    _requests: int = 0

    async def sql(self, request: SqlRequest, show: ShowProgress) -> SqlReport:
        """Run a query. The admin server records it in the audit log."""
        with self._admitted():
            bindings = parse_bindings(request.param, request.bind)
            if sign := suspicion(request.query, bindings):
                self._report(f"a sign of SQL injection ({sign})")
            try:
                check_statement(request.query)
                projection, warnings = await self._projection(
                    show, fresh=request.fresh, with_segments=may_read_segments(request.query)
                )
                result = await self._query(projection, request.query, bindings, request.limit, request.timeout)
            except SqlDenied:
                if not sign:
                    self._report("a statement that is not allowed")
                raise
        summary = projection.summary
        warnings += filter(None, (result.truncation, summary.built.audit_warning if result.reads_audit else ""))
        return SqlReport(
            columns=result.columns,
            rows=result.rows,
            as_of=summary.as_of,
            age_s=summary.age_s,
            truncated=bool(result.truncation),
            warnings=tuple(warnings),
        )

    async def usage(self, request: UsageRequest, show: ShowProgress) -> UsageReport:
        """Return the largest subdirectories. With `cached`, those of the root are in memory and need no process."""
        if request.cached and request.fresh:
            raise Refusal("give either --cached or --fresh")
        path = escaped(posixpath.normpath(b"/" + read_name(request.path).lstrip(b"/")))
        if request.cached and path == "/" and (latest := self._projections.latest):
            return _usage_report(latest.built.usage, request.limit, latest, ())
        projection = self._projections.current if request.cached else None
        if request.cached and projection is None:
            return UsageReport(warnings=("there is no data yet; run `dwd usage` without --cached",))
        with self._admitted():
            warnings: list[str] = []
            if projection is None:
                projection, warnings = await self._projection(show, fresh=request.fresh)
            rows, count = projection.summary.built.usage, request.limit + 2
            if path != "/":
                result = await self._query(projection, USAGE_QUERY, (path, count), count, TIMEOUT_S_DEFAULT)
                rows = result.rows
                warnings += ["the paths are too long to list them all"] if result.truncation else []
        if not rows:
            raise NotFound(f"{path} was not a directory {projection.summary.age_s:.0f} s ago; --fresh looks again")
        return _usage_report(rows, request.limit, projection.summary, warnings)

    @contextmanager
    def _admitted(self) -> Iterator[None]:
        self._requests += 1
        try:
            self._rate.take(CALLER.get(), trio.current_time())
            self._check_capacity()
            yield
        except DwError as error:
            self.outcomes[_OUTCOMES.get(type(error), "failed")] += 1
            raise
        else:
            self.outcomes["ok"] += 1
        finally:
            self._requests -= 1

    def _check_capacity(self) -> None:
        if self._requests > limits.REQUESTS_MAX:
            raise Overloaded(f"{limits.REQUESTS_MAX} queries are running or waiting on this node")

    async def _projection(
        self, show: ShowProgress, *, fresh: bool, with_segments: bool = False
    ) -> tuple[Projection, list[str]]:
        unresponsive = await self._flush() if fresh else []
        warnings = [
            f"the mount at {label} did not respond, so its buffered changes are missing" for label in unresponsive
        ]
        return await self._projections.get(show, fresh=fresh, with_segments=with_segments), warnings

    async def _query(self, projection: Projection, query: str, values: Bindings, rows: int, seconds: int) -> Answered:
        async with self._children:
            return await self._run_query(QueryJob(projection.file.descriptor, query, values, rows, seconds))

    def _report(self, description: str) -> None:
        self.suspicious += 1
        self._trail.report(health.SUSPICIOUS_SQL, CALLER.get(), f"{CALLER.get()} sent {description}")


def _usage_report(rows: Sequence[Row], limit: int, summary: Summary, warnings: Sequence[str]) -> UsageReport:
    total, *largest = map(_usage_row, rows)
    return UsageReport(
        total=total,
        largest=tuple(largest[:limit]),
        more=len(largest) > limit,
        as_of=summary.as_of,
        age_s=summary.age_s,
        warnings=tuple(warnings),
    )


def _usage_row(row: Row) -> UsageRow:
    allocated, size, files, directories = (min(int(value or 0), INTEGER_MAX) for value in row[1:])
    return UsageRow(path=str(row[0]), allocated=allocated, size=size, files=files, directories=directories)
