"""The parts of `dwd sql` that need no daemon."""

import os
import random
import re
from collections import Counter

import pytest
import trio
import trio.testing

from dwd.catalog.commands import CatalogCommands
from dwd.catalog.core import limits
from dwd.catalog.core.hard_links import meeting_points
from dwd.catalog.core.messages import Answered, BuildJob, Built, QueryJob
from dwd.catalog.core.rate_limit import RateLimit
from dwd.catalog.core.schema import SCHEMA, TABLES
from dwd.catalog.core.statements import check_statement, may_read_segments, parse_bindings
from dwd.catalog.core.suspicion import suspicion
from dwd.catalog.io.audit_table import fill_audit
from dwd.catalog.io.build_child import build
from dwd.catalog.io.memory_database import open_database
from dwd.catalog.io.processes import MemoryFile
from dwd.catalog.io.query_child import run_query
from dwd.catalog.io.segment_tables import SegmentTables
from dwd.catalog.projections import Projections
from dwd.model.errors import NoSpace, Overloaded, RateLimited, SqlDenied, SqlInvalid, SqlLimit
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.security.audit.core.records import Event
from dwd.security.audit.io.directory import AuditDirectory
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.catalog import SqlRequest
from tests.catalog.sql_samples import GUIDE, INJECTIONS, QUERIES

COUNTING = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) "


@pytest.fixture(scope="module")
def query():
    """Runs a query under the authorizer alone, without the daemon's earlier checks."""
    file = MemoryFile()
    database = open_database(file.descriptor, writable=True)
    database.execute("PRAGMA journal_mode = OFF").fetchall()
    database.execute(SCHEMA)
    database.close()
    file.seal()
    with pytest.raises(PermissionError):
        os.pwrite(file.descriptor, b"x", 0)
    return lambda text, values=(), rows=10: run_query(QueryJob(file.descriptor, text, values, rows, 5))


@pytest.mark.parametrize(
    "text",
    [
        *("ATTACH ':memory:' AS other", "PRAGMA query_only = OFF", "EXPLAIN SELECT 1", "BEGIN", "SELECT 1; SELECT 2"),
        *("DELETE FROM audit", "WITH x AS (SELECT 1) INSERT INTO shards SELECT 1, 2, 3", "CREATE TEMP TABLE t (a)"),
        *("SELECT count(*) FROM carray(1)", "SELECT count(*) FROM (WITH carray AS (SELECT 1) SELECT 1), carray(1)"),
        *("VACUUM", "SELECT load_extension('x')", "SELECT randomblob(9)", "SELECT sqlite_version()"),
        *("SELECT * FROM pragma_database_list", "SELECT count(*) FROM pragma_table_list"),
        *(
            "SELECT * FROM json_each('[1]')",
            "SELECT count(*) FROM json_each('[1]')",
            "SELECT * FROM sqlite_temp_master",
        ),
    ],
)
def test_the_authorizer_denies_unsafe_statements(query, text):
    with pytest.raises(SqlDenied):
        query(text)


@pytest.mark.parametrize("table", ["dbstat", "fts3tokenize"])
def test_other_virtual_tables_do_not_exist(query, table):
    with pytest.raises(SqlInvalid, match="no such table"):
        query(f"SELECT count(*) FROM {table}")


def test_ordinary_queries_run(query):
    for text in (
        "SELECT ';' -- ; DROP\n; /* end */",
        "/* start */ VALUES (1)",
        "WITH a AS MATERIALIZED (SELECT 1) SELECT count(*) FROM a",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3) SELECT count(*) FROM n",
        "SELECT count(*) FROM FILES",
        "WITH RECURSIVE json_n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM json_n LIMIT 3) SELECT count(*) FROM json_n",
        "SELECT rank() OVER (ORDER BY 1), '{\"a\": 1}' ->> 'a', 'a' LIKE 'A'",
    ):
        check_statement(text)
        assert len(query(text).rows) == 1, text
    assert query("SELECT x'ff', 9e999, escape_name(x'ff5c')").rows == (("ff", "Inf", "\\xff\\\\"),)


def test_mistakes_and_sizes_get_clear_errors(query):
    for text, values, error, message in (
        ("SELEC 1", (), SqlInvalid, "syntax error"),
        ('SELECT "nmae" FROM files', (), SqlInvalid, "no such column"),
        ("SELECT ?", (), SqlInvalid, "bindings"),
        ("SELECT 1", (1,), SqlInvalid, "bindings"),
        ("SELECT :a", {"b": 1}, SqlInvalid, "placeholder 'a'"),
        ("SELECT ?", {"b": 1}, SqlInvalid, "name"),
        ("SELECT CAST(x'ff' AS TEXT)", (), SqlInvalid, "UTF-8"),
        ("SELECT printf('%70000d', 1)", (), SqlLimit, "64 KiB"),
        ("SELECT printf('%900000d', 1) || printf('%900000d', 1)", (), SqlLimit, "1 MiB"),
    ):
        with pytest.raises(error, match=message):
            query(text, values)
    assert "10 rows" in query(COUNTING + "SELECT i FROM n").truncation
    assert not query(COUNTING + "SELECT i FROM n LIMIT 10").truncation
    assert "960 KiB" in query(COUNTING + "SELECT printf('%60000d', i) FROM n", rows=100).truncation


def test_the_guide_lists_every_column(query):
    for table in TABLES:
        (listed,) = re.findall(rf"^\| `{table}` \|.*\| (.*) \|$", GUIDE, re.MULTILINE)
        assert tuple(re.findall(r"`(\w+)`", listed)) == query(f"SELECT * FROM {table}").columns


def test_a_param_is_a_number_only_if_it_converts_back(query):
    texts = ("7", "-3", "1.5", "2.0", "0.001", "007", "1e3", "1.50", "-0", "9" * 19, "0.00001", "", "\u0667", "0.1")
    values = parse_bindings(texts, "")
    assert values[:5] == (7, -3, 1.5, 2.0, 0.001)
    assert [query("SELECT CAST(? AS TEXT)", (value,)).rows[0][0] for value in values] == list(texts)
    for document in ("[[1]]", "7", "[", f"[{1 << 63}]", "[true]"):
        with pytest.raises(SqlInvalid):
            parse_bindings((), document)


def test_injection_is_recognized():
    for payload in (*INJECTIONS.values(), "1 OR 1=1", "x'/**/UNION/**/SELECT 1", "1; WAITFOR DELAY '0:0:5'"):
        assert suspicion("SELECT ?", (payload,)), payload
    for name in ("tautology", "union", "comment"):
        assert suspicion(f"SELECT path FROM files WHERE name = '{INJECTIONS[name]}'", ()), name


def test_harmless_input_is_not_suspicious():
    values = ("O'Brien", "rock 'n' roll", "a--b", "%.jpg", "union select committee.pdf", "yes or no", "1 or 2", "007")
    values += ("drop table.png", "Q1; update notes", "(draft) and final", "the boys' and girls' club", "sleep(1).wav")
    for value in values:
        assert not suspicion("SELECT ?", (value,)), value
    others = ("SELECT 1 WHERE 1=1 AND 2 -- don't", "SELECT 'a OR 1 = 1'", "SELECT sql FROM sqlite_schema")
    for text in (*QUERIES, *others):
        assert not suspicion(text, ()), text


def test_links_count_once_in_every_ancestor():
    rng = random.Random(1)
    for _ in range(200):
        parents = {number: rng.randrange(1, number) for number in range(2, 20)}
        links = rng.choices(range(1, 20), k=rng.randrange(1, 8))
        totals = Counter(links)
        totals.subtract(meeting_points(links, parents.__getitem__))
        holding = set(links)
        for number in sorted(parents, reverse=True):
            totals[parents[number]] += totals[number]
            holding |= {parents[number]} if number in holding else set()
        assert +totals == Counter(holding)


def test_the_rate_limit_is_per_user_and_recovers():
    rate = RateLimit()
    for _ in range(limits.QUERIES_PER_MINUTE):
        rate.take("a", 0)
    with pytest.raises(RateLimited):
        rate.take("a", 0)
    rate.take("b", 0)
    rate.take("a", 1)


def test_builds_are_shared_reused_retried_and_released():
    failures, shown = [], []

    async def slow_build(*_):
        await trio.sleep(10)
        if failures:
            raise failures.pop()
        return MemoryFile(), Built((), "")

    async def main():
        projections = Projections(slow_build, SystemClock())

        async def get(delay=0, fresh=False):
            await trio.sleep(delay)
            await projections.get(shown.append, fresh=fresh)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(projections.run)
            async with trio.open_nursery() as callers:
                for arguments in ((0,), (0,), (1,), (2, True), (3, True)):
                    callers.start_soon(get, *arguments)
            await get(limits.REUSE_S - 1)
            assert shown
            assert projections.builds == 2
            failures.append(NoSpace("full"))
            with pytest.raises(NoSpace):
                await get(2)
            assert projections.failure == "no-space"
            await get()
            descriptor = projections.current.file.descriptor
            await trio.sleep(limits.KEEP_S + 1)
            assert (projections.builds, projections.failure) == (3, "")
            with pytest.raises(OSError, match="Bad file descriptor"):
                os.fstat(descriptor)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_queries_beyond_the_limits_wait_or_are_refused():
    outcomes = []

    async def empty_build(*_):
        return MemoryFile(), Built((), "")

    async def slow_query(_):
        await trio.sleep(1)
        return Answered((), (), "", reads_audit=False)

    async def run_request(commands):
        began = trio.current_time()
        try:
            await commands.sql(SqlRequest(query="SELECT 1"), lambda _: None)
            outcomes.append(round(trio.current_time() - began))
        except Overloaded:
            outcomes.append("refused")

    async def main():
        projections = Projections(empty_build, SystemClock())
        commands = CatalogCommands(projections, None, None, slow_query)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(projections.run)
            async with trio.open_nursery() as callers:
                for _ in range(limits.REQUESTS_MAX + 1):
                    callers.start_soon(run_request, commands)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert Counter(outcomes) == {"refused": 1, **dict.fromkeys(range(1, 9), limits.QUERIES_AT_ONCE)}


def test_the_projection_has_a_size_limit():
    file = MemoryFile()
    with pytest.raises(SqlLimit, match="exceed their limit"):
        build(BuildJob(file.descriptor, b"", b"", b"", None, "None", {}, 1 << 16))


def test_the_audit_table_keeps_the_newest_records_and_reports_truncation(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "AUDIT_RECORDS_MAX", 7)
    monkeypatch.setattr("dwd.security.audit.io.log_files.FILE_BYTES", 1)
    directory, file = AuditDirectory(tmp_path, "test", None), MemoryFile()
    log = directory.create()
    for _ in range(4):
        log.append([Event(kind="system", action="test")] * 3)
    database = open_database(file.descriptor, writable=True)
    database.execute("PRAGMA journal_mode = OFF;" + SCHEMA).fetchall()
    assert "only the newest 7 records" in fill_audit(database, directory)
    assert database.execute("SELECT seq FROM audit").get == list(range(5, 12))


def test_segments_take_little_space_and_can_be_joined_with_their_shards():
    file, count, full = MemoryFile(), 20_000, 8 << 20
    database = open_database(file.descriptor, writable=True)
    database.pragma("journal_mode", "OFF")
    database.execute("BEGIN;" + SCHEMA)
    tables, bricks = SegmentTables(database), (1, 2, 0, 70_001, 70_002, 9)
    tables.add(Segment(1, (1 << 40) + n, Protection(4, 2), full, full, bricks, bytes(32)) for n in range(count))
    tables.add([Segment(1, 10, Protection(2, 1), 100, 300, (9, 2, 1), bytes(32), Protection(4, 2))])
    tables.finish()
    database.execute("COMMIT")
    assert file.seal() < 30 * count

    def rows(query):
        assert may_read_segments(query)
        return run_query(QueryJob(file.descriptor, query, (), 10, 60)).rows

    assert rows("SELECT * FROM [Segments] WHERE length = '100'") == (("0" * 15 + "a", "2+1", "4+2", 100, 100, 300),)
    assert rows("SELECT position, brick FROM 'shards' WHERE segment = '0000010000000001'") == tuple(enumerate(bricks))
    assert rows("SELECT count(*) FROM segments JOIN shards ON segment = id") == ((6 * count + 3,),)
    assert not may_read_segments("SELECT * FROM files WHERE path = '/shards/1' -- segments")
