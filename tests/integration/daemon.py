"""A real daemon process on a real data directory, signaled only by its PID."""

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import attrs
import msgspec

from tests.harness.time_limits import HANG_S
from tests.integration.mount_client import MountClient

PROJECT = Path(__file__).resolve().parents[2]
_START_S_MAX = 60.0


@attrs.frozen
class Result:
    """The exit status and output of a command."""

    code: int
    out: str
    err: str

    @property
    def error(self) -> dict[str, object]:
        """The error that the command printed with --json."""
        error = json.loads(self.out.strip().splitlines()[-1])["error"]
        assert isinstance(error, dict)
        return error


def dwd(*arguments: object, timeout_s: float = 60.0) -> Result:
    """Run a dwd command to completion."""
    done = subprocess.run(
        [sys.executable, "-m", "dwd", *map(str, arguments)],
        cwd=PROJECT,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    return Result(done.returncode, done.stdout, done.stderr)


@attrs.define(eq=False)
class Daemon:
    """A data directory and the process that serves it, if any."""

    data: Path
    options: tuple[str, ...] = ()
    wrapper: tuple[str, ...] = ()  # a command that runs the daemon, such as strace
    process: subprocess.Popen[bytes] | None = None
    start_s_max: float = _START_S_MAX
    clients: list[MountClient] = attrs.field(factory=list)

    def start(self) -> "Daemon":
        """Start the daemon and wait until it serves."""
        self.spawn()
        deadline = time.monotonic() + self.start_s_max
        while not self.serves():
            code = self.running.poll()
            if code is not None:
                raise AssertionError(f"the daemon exited with {code}: {self.log()}")
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.01)
        return self

    def spawn(self) -> None:
        """Start the daemon without waiting."""
        command = [*self.wrapper, sys.executable, "-m", "dwd", "serve", "--data", str(self.data), *self.options]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=PROJECT, stdout=log, stderr=log)

    def serves(self) -> bool:
        """Return whether the mount socket accepts connections."""
        try:
            MountClient(self.data).close()
        except OSError:
            return False
        return True

    @property
    def running(self) -> subprocess.Popen[bytes]:
        """The daemon's process."""
        assert self.process is not None
        return self.process

    @property
    def log_path(self) -> Path:
        """The file that receives the daemon's output."""
        return self.data.parent / f"{self.data.name}.log"

    def log(self) -> str:
        """Return the daemon's output."""
        return self.log_path.read_text(errors="replace")

    def connect(self, session: bytes | None = None, next_request: int = 1) -> MountClient:
        """Return a mount client that has not sent Hello yet."""
        client = MountClient(self.data, session, next_request)
        self.clients.append(client)
        return client

    def client(self, session: bytes | None = None, next_request: int = 1) -> MountClient:
        """Return a mount client that has completed the handshake."""
        client = self.connect(session, next_request)
        client.hello()
        return client

    def kill(self) -> None:
        """Kill the daemon with SIGKILL."""
        assert self.running.poll() is None, f"the daemon had already exited: {self.log()}"
        self.running.kill()
        self.running.wait()

    def restart(self) -> "Daemon":
        """Kill the daemon and start it again."""
        self.kill()
        return self.start()

    def stop(self) -> float:
        """Stop the daemon with SIGTERM, and return the elapsed seconds."""
        started = time.monotonic()
        self.running.send_signal(signal.SIGTERM)
        code = self.running.wait(HANG_S)
        assert code == 0, (code, self.log())
        return time.monotonic() - started

    def end(self) -> None:
        """Close the clients, and kill the daemon if it is still running."""
        for client in self.clients:
            client.close()
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()

    def is_alive(self) -> bool:
        """Return whether the process is running."""
        return self.running.poll() is None

    def rss_mib(self) -> float:
        """Return the daemon's resident memory in MiB."""
        for line in Path(f"/proc/{self.running.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) / 1024
        raise AssertionError("no VmRSS")

    def statistics(self) -> dict[str, float]:
        """Return all of the daemon's counters."""
        result = dwd("statistics", "--data", self.data, "--json")
        assert result.code == 0, result
        return msgspec.json.decode(result.out, type=dict[str, dict[str, float]])["values"]

    def fsck(self) -> Result:
        """Run `dwd fsck`."""
        return dwd("fsck", "--data", self.data, "--json")

    def assert_fsck_clean(self) -> None:
        """Assert that fsck has no findings."""
        result = self.fsck()
        assert result.code == 0, (result.out[:3000], result.err[-3000:])

    def shards(self) -> list[Path]:
        """Return all shard files, sorted by brick."""
        return sorted(path for path in (self.data / "bricks").glob("*/shards/*/*") if path.is_file())

    def brick(self, index: int) -> Path:
        """Return the directory of a brick, numbered from 0."""
        return self.data / "bricks" / str(index + 1)


def fingerprint(*directories: Path, ignoring: Iterable[str] = ()) -> str:
    """Return one hash of all names, modes and contents below some directories."""
    digest = hashlib.sha256()
    ignored = set(ignoring)
    for directory in directories:
        for path in sorted(directory.rglob("*")):
            if path.name in ignored:
                continue
            status = path.lstat()
            digest.update(f"{path} {status.st_mode:o} {status.st_size if path.is_file() else 0}\n".encode())
            if path.is_file() and not path.is_symlink():
                digest.update(path.read_bytes())
    return digest.hexdigest()


def flip(path: Path, offset: int) -> None:
    """Flip one bit of a file in place."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))
        os.fsync(file.fileno())


def wait_until(condition: object, within_s: float = 60.0) -> None:
    """Poll a callable until it is true."""
    assert callable(condition)
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)
