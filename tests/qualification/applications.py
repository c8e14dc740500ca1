"""Real applications as programs: rsync, git, SQLite, PostgreSQL and rclone."""

import json
import os
import re
import shutil
import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import psycopg

from dwd.system.host.durable_files import sync_directory
from tests.gateway.harness import program
from tests.qualification.postgres import UID, Postgres
from tests.qualification.program import WORK, Program, content, difference, read_or_none, run, write

_BUSY_S_MAX = 120
_STARTS_MAX = 5
_OBJECTS_KEPT = 20
_OBJECT_BYTES_MAX = 12_000_000  # enough for multipart uploads


@contextmanager
def _local_copy(program, directory):
    """Copy a database out of the volume, because opening it can write to it."""
    run("cp", "-a", directory, program.scratch)
    try:
        yield program.scratch
    finally:
        shutil.rmtree(program.scratch)


class Rsync(Program):
    """Changes a local tree and mirrors it."""

    interval_s = 6.0

    def step(self, number):
        if self.follows_success(number):  # rsync would copy a lost file again
            violations = list(self.verify(self.directory))
            sync_directory(self.directory)  # fails if the files seemed missing because the mount has ended
            self.report(violations)
        random = Random(number)
        for index in random.sample(range(100), 8):
            path = self.scratch / f"d{index % 7}" / f"f{index}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            match random.randrange(6):
                case 0:
                    path.symlink_to(f"f{number}")
                case 1 | 2 | 3 | 4:
                    path.write_bytes(content(f"{number}/{index}"))
        run("rsync", "-a", "--delete", "--fsync", f"{self.scratch}/", self.directory)
        sync_directory(self.directory)

    def verify(self, directory):
        if changes := run("rsync", "-anci", "--omit-dir-times", "--delete", f"{self.scratch}/", directory):
            yield "lost", f"the copy differs from its source: {changes[:300]}"


class Git(Program):
    """Commits, and sometimes repacks."""

    interval_s = 6.0
    _may_have_locks = True

    def _git(self, *arguments, directory=None):
        settings = ("user.name=test", "user.email=test@example.com", "core.fsync=all", "gc.auto=0")
        options = [word for setting in settings for word in ("-c", setting)]
        return run("git", "-C", directory or self.directory, *options, *arguments)

    def prepare(self):
        super().prepare()
        self._git("init", "--template=")

    def step(self, number):
        if self._may_have_locks:
            run("find", self.directory / ".git", "(", "-name", "*.lock", "-o", "-name", "*.new", ")", "-delete")
            self._may_have_locks = False
        (self.directory / f"f{number % 20}").write_bytes(content(number, 100_000))
        self._git("add", ".")
        self._git("commit", "-m", str(number))
        sync_directory(self.directory / ".git/refs/heads")
        if number % 25 == 0:
            self._git("gc", "--force")

    def close(self):
        self._may_have_locks = True

    def verify(self, directory):
        self._git("fsck", "--full", "--strict", directory=directory)
        subjects = self._git("log", "--format=%s", directory=directory).split()
        yield from self.exactly_once(map(int, subjects), self.record.acknowledged())


class Sqlite(Program):
    """Commits to one database from several hosts, under its file locks."""

    interval_s = 4.0
    is_shared = True
    errors = (*Program.errors, sqlite3.Error)

    def _execute(self, script):
        with closing(sqlite3.connect(self.directory / "db", timeout=0, isolation_level=None)) as connection:
            self._begin(connection)
            for statement in (f"PRAGMA busy_timeout = {_BUSY_S_MAX * 1000}", *script.split(";"), "COMMIT"):
                connection.execute(statement)

    def _begin(self, connection):
        """Back off for longer than SQLite does. On slow hosts, the read locks of its retries starve the commit."""
        deadline = time.monotonic() + _BUSY_S_MAX
        while not connection.in_transaction:
            start = time.monotonic()
            try:
                connection.executescript("PRAGMA synchronous = EXTRA; BEGIN IMMEDIATE")
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or start > deadline:
                    raise
                time.sleep(min(10, 0.5 + 10 * (time.monotonic() - start)) * Random().random())

    def prepare(self):
        super().prepare()
        self._execute(
            "CREATE TABLE IF NOT EXISTS steps (host, step, data); CREATE TABLE IF NOT EXISTS total AS SELECT 0 n"
        )

    def step(self, number):
        self._execute(
            f"INSERT INTO steps VALUES ('{self.host}', {number}, randomblob(900)); UPDATE total SET n = n + 1"
        )

    def verify(self, directory):
        with _local_copy(self, directory) as copy, closing(sqlite3.connect(copy / "db")) as connection:
            if (problems := connection.execute("PRAGMA integrity_check").fetchall()) != [("ok",)]:
                yield "lost", f"the database is corrupt: {problems[:3]}"
            rows = connection.execute("SELECT host, step FROM steps").fetchall()
            if (total := connection.execute("SELECT n FROM total").fetchone()[0]) != len(rows):
                yield "lost", f"a transaction is partial: {len(rows)} rows, but a total of {total}"
        yield from self.exactly_once((step for host, step in rows if host == self.host), self.record.acknowledged())


class Postgresql(Program):
    """Runs a server on the mount, and restarts it through crash recovery after any error."""

    errors = (*Program.errors, psycopg.Error)
    _server = _connection = None

    @property
    def _log(self):
        return self.scratch.with_suffix(".server.log")

    def _new_server(self, directory):
        return Postgres(directory / "data", self._log)

    def _start(self):
        self._server = self._server or self._new_server(self.directory)
        for remaining in reversed(range(_STARTS_MAX)):
            offset = self._log.stat().st_size
            try:
                self._server.start(
                    "--checkpoint_timeout=60", "--max_wal_size=8MB", "--recovery_init_sync_method=syncfs"
                )
                break
            except OSError:  # as on any file system, each file whose writes have failed fails its next sync
                if not (remaining and re.search(rb"could not f(data)?sync", self._log.read_bytes()[offset:])):
                    raise
        self._connection = self._server.connect()

    def prepare(self):
        """Copy a minimal cluster to the mount. Running initdb there takes minutes when regions share few cores."""
        self.scratch.mkdir()
        server = self._new_server(self.scratch)
        server.create()
        server.start("--fsync=off")
        server.query("CREATE TABLE steps (step int, data bytea); CREATE INDEX by_step ON steps (step)")
        for name in ("template0", "template1"):
            server.query(f"ALTER DATABASE {name} IS_TEMPLATE false")
            server.query(f"DROP DATABASE {name}")
        server.stop(signal.SIGINT)
        super().prepare()
        paths = sorted(self.scratch.rglob("*"))
        for path in filter(Path.is_dir, paths):
            self._copy(path)
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(self._copy, filter(Path.is_file, paths)))
        sync_directory(self.directory)
        shutil.rmtree(self.scratch)

    def _copy(self, source):
        target = self.directory / source.relative_to(self.scratch)
        if source.is_dir():
            target.mkdir(0o700)
        else:
            write(target, source.read_bytes())
        os.chown(target, UID, UID)

    def step(self, number):
        if self._connection is None:
            self._start()
        self._connection.execute("INSERT INTO steps VALUES (%s, %s)", (number, content(number)[:1500]))

    def close(self):
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        if self._server is not None:
            self._server.stop()

    def verify(self, directory):
        with _local_copy(self, directory) as copy:
            server = self._new_server(copy)
            try:
                server.start("--fsync=off")
                rows = server.query("SELECT step, data FROM steps")
                server.query("CREATE EXTENSION amcheck; SELECT bt_index_parent_check('by_step', true)")
            finally:
                server.stop(signal.SIGINT)
            server.run("pg_checksums", "--check")
        steps = (step for step, data in rows if data == content(step)[:1500])
        yield from self.exactly_once(steps, self.record.acknowledged())


class Rclone(Program):
    """Mirrors a local directory through the S3 gateway of its host."""

    client = "gateway"
    interval_s = 6.0
    is_verified_while_running = True

    def step(self, number):
        self.scratch.mkdir(exist_ok=True)
        (self.scratch / str(number)).write_bytes(content(f"{self.name}/{number}", _OBJECT_BYTES_MAX))
        (self.scratch / str(number - _OBJECTS_KEPT)).unlink(missing_ok=True)
        user = json.loads((self.root / "user.json").read_text())
        options = ["--config", os.devnull, "--ca-cert", self.root / "tls.crt", "--s3-provider=Other"]
        options += ["--s3-endpoint=https://127.0.0.1:7481", "--s3-upload-cutoff=5M", "--s3-no-check-bucket"]
        options += ["--s3-access-key-id", user["access_key"], "--s3-secret-access-key", user["secret_key"]]
        options += ["--size-only", "--retries=1", "--low-level-retries=3"]
        options += ["--combined=-", self.scratch, f":s3:{WORK}/{self.name}"]
        changes = run(program("rclone"), "sync", *options).decode()
        uploaded = set(map(int, re.findall(r"^[+*] (\d+)$", changes, re.MULTILINE)))
        assert number in uploaded, changes
        if again := uploaded.intersection(self.record.acknowledged()):
            self.report([("lost", f"objects {sorted(again)} had to be uploaded again")])

    def verify(self, directory):
        for step in self.record.acknowledged()[-_OBJECTS_KEPT:]:
            actual, expected = read_or_none(directory / str(step)), content(f"{self.name}/{step}", _OBJECT_BYTES_MAX)
            if actual != expected and step > self.record.last_begun() - _OBJECTS_KEPT:
                yield "lost", f"object {step} {difference(actual, expected)}"
