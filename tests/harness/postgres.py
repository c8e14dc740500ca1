"""A real PostgreSQL server on loopback. `scripts/setup --tests` installs Debian's."""

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from tests.harness.ports import free_port
from tests.mount.volume import wait_until

PASSWORD = "dummy-database-password"
_NUMBERS = itertools.count()


class Postgres:
    """One server, whose user `dwfs` needs a password."""

    def __init__(self, directory: Path, primary: "Postgres | None" = None) -> None:
        programs = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        if not programs:
            pytest.skip("PostgreSQL is not installed; run scripts/setup --tests")
        self.directory, self.port, self._programs = directory, free_port(), programs[-1].parent
        self._user = "nobody" if os.geteuid() == 0 else None  # the server refuses to run as root
        self._process: subprocess.Popen[bytes] | None = None
        self._next: subprocess.Popen[bytes] | None = None
        (directory / "password").write_text(PASSWORD)
        if self._user:
            shutil.chown(directory, self._user)
        options = ("-U", "dwfs", "-A", "scram-sha-256", "--pwfile", directory / "password", "--no-sync", "--no-locale")
        command = [programs[-1], "-D", directory / "data", "-E", "UTF8", *options]
        if primary is not None:
            options = ("-d", primary.url(), "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
            command = [self._programs / "pg_basebackup", "-D", directory / "data", *options]
        subprocess.run(command, check=True, capture_output=True, user=self._user, cwd=directory)

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://dwfs:{PASSWORD}@127.0.0.1:{self.port}/{database}"

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        name = f"volume_{next(_NUMBERS)}"
        query(self.url(), f"CREATE DATABASE {name}")
        return self.url(name)

    def prepare_start(self) -> None:
        """Fork for the next start(). A later fork would wait for the database to flush this process's open files."""
        settings = ("listen_addresses=127.0.0.1", f"port={self.port}", "unix_socket_directories=")
        command = [
            *("sh", "-c", 'read -r _ && exec "$@"', "sh"),
            self._programs / "postgres",
            "-D",
            self.directory / "data",
            *(f"--{setting}" for setting in settings),
        ]
        with (self.directory / "log").open("ab") as log:
            self._next = subprocess.Popen(
                command, stdin=subprocess.PIPE, stderr=log, user=self._user, cwd=self.directory
            )

    def start(self) -> None:
        if self._next is None:
            self.prepare_start()
        self._process, self._next = self._next, None
        with self._process.stdin as trigger:
            trigger.write(b"\n")
        wait_until(self._is_ready, "PostgreSQL is ready")

    def crash(self) -> None:
        """Stop without a checkpoint, so that the next start replays the server's own log."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(30)
        self._process = None

    def _is_ready(self) -> bool:
        try:
            return query(self.url(), "SELECT 1") == [(1,)]
        except psycopg.OperationalError:
            return False


def query(url: str, statement: str, arguments: object = None) -> list[tuple]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement, arguments)
        return cursor.fetchall() if cursor.description else []


@contextmanager
def postgres_server(parent: Path | None = None, primary: Postgres | None = None) -> Iterator[Postgres]:
    """Run a server in a directory that its user can reach, as the synchronous replica of `primary` if given."""
    with tempfile.TemporaryDirectory(prefix="dwpg-", dir=parent or "/var/tmp") as directory:
        server = Postgres(Path(directory), primary)
        try:
            server.start()
            if primary is not None:
                query(primary.url(), "ALTER SYSTEM SET synchronous_standby_names = '*'")
                query(primary.url(), "SELECT pg_reload_conf()")
                state = "SELECT sync_state FROM pg_stat_replication"
                wait_until(lambda: query(primary.url(), state) == [("sync",)], "the replica is synchronous")
            yield server
        finally:
            server.crash()
