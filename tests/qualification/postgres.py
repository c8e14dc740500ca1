"""A PostgreSQL server that can be crashed and restarted in place, on a mount or on a host of its own."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psycopg

UID = 65534
_START_TIMEOUT_S = 600


def _command(name, *arguments):
    program = max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    return ["setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups", program, *arguments]


class Postgres:
    def __init__(self, data, log, prefix=(), address=""):
        self.data, self._log, self._prefix, self._address = data, log, prefix, address
        self._sockets = tempfile.mkdtemp(dir="/run")
        shutil.chown(self._sockets, UID)
        self.process = None

    def create(self, primary=None):
        """Create a new database cluster, or a replica of the server at an address."""
        self.data.mkdir(0o700)
        shutil.chown(self.data, UID, UID)
        if primary:
            self.run("pg_basebackup", "-h", primary, "-U", "dwfs", "-R", "--checkpoint=fast", "--no-sync")
        else:
            self.run("initdb", "-U", "dwfs", "-A", "trust", "-E", "UTF8", "--data-checksums", "--wal-segsize=1")

    def run(self, name, *arguments):
        argv = [*self._prefix, *_command(name, "-D", self.data, *arguments)]
        subprocess.run(argv, check=True, capture_output=True, cwd="/")

    def start(self, *settings):
        (self.data / "postmaster.pid").unlink(missing_ok=True)
        settings += (f"--listen_addresses={self._address}", "-k", self._sockets, "--restart_after_crash=off")
        with self._log.open("ab") as log:
            argv = [*self._prefix, *_command("postgres", "-D", self.data, *settings)]
            self.process = subprocess.Popen(argv, stderr=log, cwd="/")
        deadline = time.monotonic() + _START_TIMEOUT_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with suppress(psycopg.OperationalError), self.connect():
                return
            with suppress(FileNotFoundError):  # it has exited
                os.statvfs(f"/proc/{self.process.pid}/cwd")  # a server outlives its mount, but never becomes ready
            time.sleep(1)
        raise OSError(f"PostgreSQL did not start: {self._log.read_text()[-400:]}")

    def stop(self, number=signal.SIGQUIT):
        """Stop the server, by default without a checkpoint."""
        if self.process is not None:
            self.process.send_signal(number)
            self.process.wait(_START_TIMEOUT_S)
        self.process = None

    def connect(self):
        return psycopg.connect(host=self._sockets, user="dwfs", dbname="postgres", autocommit=True)

    def query(self, statement):
        with self.connect() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []
