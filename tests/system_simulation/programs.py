"""Programs that use the mounts during the faults, and check each result against the model."""

import errno
import os
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from tests.system_simulation.deployment import DIRECTORIES, SHARED, Deployment
from tests.system_simulation.disturbances import Disturbances
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import Process, Waiters, now, sleep
from tests.system_simulation.model import FileModel, Observation, describe, new_content, overwritten
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region

_OUTAGE_ERRORS = {errno.EIO, errno.ENOTCONN, errno.ENOSPC, errno.EROFS, errno.ESTALE}
_FILES_MAX = 8  # that one program keeps changing
_SHARDED_BYTES = 128 * 1024
_RECORD_BYTES = 24
LOG, COUNTER = f"{DIRECTORIES[0]}/log", f"{DIRECTORIES[0]}/counter"


@dataclass
class Snapshot:
    name: str
    region: Region
    expected: list[Observation]
    may_be_stale: bool
    seen: dict[str, bytes | None] = field(default_factory=dict)
    is_removed: bool = False


class Workload:
    """All programs, and what they share."""

    def __init__(self, deployment: Deployment, disturbances: Disturbances) -> None:
        self.deployment, self.disturbances = deployment, disturbances
        self.files: list[FileModel] = []
        self.snapshots: list[Snapshot] = []
        self.records: dict[bytes, bool] = {}  # of the log, and whether each was synced
        self.grants: list[float] = []  # when a program got the counter's lock
        self.counts: set[int] = set()  # that programs have stored under it
        self.shared: list[bytes] = []  # the contents that were synced in the active-active realm
        self.is_stopping = False
        self.slowdown = 1.0
        self.streams_until = 0.0
        self.pause_s = 6 * len(deployment.plan.mounts) / deployment.plan.operations_per_s
        self.hurry = Waiters()
        self._programs: list[Program] = []
        self._processes: list[Process] = []

    def start(self) -> None:
        for path in (LOG, COUNTER):
            self.deployment.mounts[0].write_file(path, b"")
        self.deployment.mounts[0].sync_directory(DIRECTORIES[0])
        sleep(2.0)  # until other regions have them
        for mount in self.deployment.mounts:
            kinds = (Writer, Mover, Reader, Appender, *[Locker] * (mount.region is self.deployment.regions[0]))
            for kind in (*kinds, *[Rival] * (self.deployment.plan.has_active_active and not mount.root)):
                self._programs.append(program := kind(self, mount))
                self._processes.append(Process(mount.host, program.name, program.run))
                self._processes[-1].uid = mount.uid

    def burst(self) -> None:
        """Have the programs act now, so that a fault or a recovery meets operations in progress."""
        for program in self._programs:
            program.hurry()
        self.hurry.notify()

    def stream(self, seconds: float) -> None:
        """Have the writers create one file after another."""
        self.streams_until = now() + seconds
        self.burst()

    def stop(self, seconds: float) -> None:
        self.is_stopping, deadline = True, now() + seconds
        self.hurry.notify()
        for process in self._processes:
            has_ended = process.wait(max(0.0, deadline - now())) is not None
            HISTORY.require(
                has_ended, "every call ends", f"{process.name} still waits {seconds:.0f} s after the faults"
            )

    def read_snapshot(self, mount: Mount, snapshot: Snapshot, expected: Observation) -> None:
        path = expected.file.path
        try:
            data = read_or_none(mount, f"/.snapshots/{snapshot.name}{path}")
        except OSError:
            if not snapshot.is_removed:
                raise
        if not snapshot.is_removed:
            objection = expected.objection(data, may_be_stale=snapshot.may_be_stale)
            first = snapshot.seen.setdefault(path, data)
            HISTORY.require(not objection, "snapshots do not change", f"in {snapshot.name}, {objection}")
            text = f"{path} in {snapshot.name} was {describe(first)}, and is now {describe(data)}"
            HISTORY.require(data == first, "snapshots do not change", text)
            HISTORY.reached["reads of snapshots"] += 1


def read_or_none(mount: Mount, path: str) -> bytes | None:
    try:
        return mount.read_file(path)
    except FileNotFoundError:
        return None


class Program:
    weight = 1.0

    def __init__(self, workload: Workload, mount: Mount) -> None:
        self.name = f"{type(self).__name__.lower()}{mount.name.removeprefix('mount')}"
        self._workload, self._mount = workload, mount
        self._draw = random.Random(f"{self.name} {workload.deployment.plan.seed}")
        self._hurried = 0  # operations that follow without a pause

    def run(self) -> None:
        while not self._workload.is_stopping:
            self.step()
            pause_s = self._draw.expovariate(1 / self._workload.pause_s) * self._workload.slowdown / self.weight
            if self._hurried:
                self._hurried -= 1
            elif self._draw.random() < 0.7:
                self._workload.hurry.wait_until(lambda: self._hurried or self._workload.is_stopping, pause_s)

    def hurry(self) -> None:
        self._hurried = self._draw.choice((0, 1, 2)) * round(self.weight)

    def step(self) -> None:
        raise NotImplementedError

    @contextmanager
    def _attempt(self, text: str) -> Iterator[None]:
        """Record an operation, and end it at an error that a fault excuses."""
        began = now()
        try:
            yield
        except OSError as error:
            text = f"{text} on {self._mount} failed after {now() - began:.1f} s: {error.strerror}"
            HISTORY.note(text)
            HISTORY.reached["failed operations"] += 1
            is_repeated = error.errno in {errno.EEXIST, errno.ENOENT}
            HISTORY.require(not is_repeated, "nothing is applied twice or undone", text)
            HISTORY.require(error.errno in _OUTAGE_ERRORS, "results are right", text)
            HISTORY.require(
                self._workload.disturbances.excuse(self._mount, began), "tolerated faults fail no call", text
            )
            sleep(1.0)
        else:
            HISTORY.note(f"{text} took {now() - began:.3f} s", is_detail=True)
            HISTORY.reached["operations"] += 1


class Writer(Program):
    """Creates, copies, replaces, overwrites and removes files of its own. Every new name is used once."""

    weight = 2.0

    def __init__(self, workload: Workload, mount: Mount) -> None:
        super().__init__(workload, mount)
        self._files: list[FileModel] = []
        self._names = 0

    def hurry(self) -> None:
        super().hurry()
        self._hurried += now() < self._workload.streams_until

    def step(self) -> None:
        while now() < self._workload.streams_until:
            self._create(self._draw.choice(DIRECTORIES), self._draw.randbytes(_SHARDED_BYTES))
        self._forget_unsettled()
        changes = (self._overwrite, self._replace, self._truncate, self._remove, self._move)
        changes += (self._copy, self._punch_hole, self._move_by_link, self._remove_while_open)
        if not self._files or (len(self._files) < _FILES_MAX and self._draw.random() < 0.5):
            creations = (self._create, self._create_without_sync, self._unpack)
            self._draw.choices(creations, (8, 2, 1))[0](self._draw.choice(DIRECTORIES))
        else:
            self._draw.choice(changes)(self._draw.choice(self._files))
        self._forget_unsettled()

    def _forget_unsettled(self) -> None:
        for file in self._files:
            file.versions[-1].has_failed = file.versions[-1].is_in_progress
        self._files = [file for file in self._files if file.is_settled and file.data is not None]

    def _new_file(self, directory: str) -> FileModel:
        self._names += 1
        self._workload.files.append(file := FileModel(f"{directory}/{self.name}-{self._names}", self._mount.uid))
        self._files.append(file)
        return file

    def _create(self, directory: str, data: bytes = b"") -> FileModel:
        file, data = self._new_file(directory), data or new_content(self._draw)
        with self._attempt(f"create {file.path}, {describe(data)}"):
            file.begin(data)
            with self._mount.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as opened:
                opened.write(data)
                opened.fsync()
            self._mount.sync_directory(directory)
            file.settle()
        return file

    def _create_without_sync(self, directory: str) -> None:
        file, data = self._new_file(directory), new_content(self._draw)
        with self._attempt(f"create {file.path} without fsync, {describe(data)}"):
            self._write_and_close(file, data)

    def _unpack(self, parent: str) -> None:
        """Fill a new directory without a sync, as tar does."""
        self._names += 1
        directory = f"{parent}/{self.name}-{self._names}"
        with self._attempt(f"unpack {directory}"):
            self._mount.mkdir(directory)
            for _ in range(self._draw.randint(2, 8)):
                self._write_and_close(self._new_file(directory), new_content(self._draw)[:_SHARDED_BYTES])

    def _write_and_close(self, file: FileModel, data: bytes) -> None:
        """A closed file is absent or whole, and its mount's journal keeps it."""
        version = file.begin(data)
        with self._mount.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as opened:
            opened.write(data)
        version.is_in_progress, file.eventual = False, 1

    def _copy(self, source: FileModel) -> None:
        target = self._new_file(directory := source.path.rpartition("/")[0])
        with self._attempt(f"copy {source.path} to {target.path}"), self._mount.open(source.path) as original:
            target.begin(source.data)
            with self._mount.open(target.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as opened:
                opened.copy_from(original)
                opened.fsync()
            self._mount.sync_directory(directory)
            target.settle()

    def _punch_hole(self, file: FileModel) -> None:
        if not (third := len(file.data) // 12288 * 4096):
            return
        with self._attempt(f"punch a hole in {file.path}"), self._mount.open(file.path, os.O_WRONLY) as opened:
            file.begin(file.data[:third] + bytes(third) + file.data[2 * third :])
            opened.punch_hole(third, third)
            opened.fsync()
            file.settle()

    def _move_by_link(self, source: FileModel) -> None:
        target = self._new_file(directory := source.path.rpartition("/")[0])
        with self._attempt(f"link {source.path} to {target.path}"):
            target.begin(source.data, is_atomic=True)
            self._mount.link(source.path, target.path)
            self._mount.sync_directory(directory)
            target.settle()
        self._remove(source)
        self._files.remove(target)  # a later write could show under the old name too

    def _remove_while_open(self, file: FileModel) -> None:
        expected = file.data
        with self._attempt(f"read {file.path} after its removal"), self._mount.open(file.path) as opened:
            self._remove(file)
            self._workload.hurry.wait_until(lambda: self._hurried, self._draw.choice((0.0, 1.0, 10.0)))
            text = f"the removed {file.path} is {describe(data := opened.read())}, but was {describe(expected)}"
            HISTORY.require(data == expected, "acknowledged data is readable", text)

    def _overwrite(self, file: FileModel) -> None:
        offset, data, result = overwritten(file.data, self._draw)
        text = f"write {describe(data)} to {file.path} at {offset}"
        with self._attempt(text), self._mount.open(file.path, os.O_WRONLY) as opened:
            file.begin(result)
            opened.write(data, offset)
            opened.fsync()
            file.settle()

    def _truncate(self, file: FileModel) -> None:
        size = len(file.data) // 8192 * 4096
        with self._attempt(f"truncate {file.path} to {size}"), self._mount.open(file.path, os.O_WRONLY) as opened:
            file.begin(file.data[:size], is_atomic=True)
            opened.truncate(size)
            opened.fsync()
            file.settle()

    def _replace(self, file: FileModel) -> None:
        if (source := self._create(file.path.rpartition("/")[0])).is_settled:
            self._rename(source, file)

    def _move(self, file: FileModel) -> None:
        self._rename(file, self._new_file(file.path.rpartition("/")[0]))

    def _rename(self, source: FileModel, target: FileModel) -> None:
        target.begin(source.data, is_atomic=True)
        self._change_name(
            f"rename {source.path} to {target.path}",
            lambda: self._mount.rename(source.path, target.path),
            source,
            target,
        )

    def _remove(self, file: FileModel) -> None:
        self._change_name(f"remove {file.path}", lambda: self._mount.unlink(file.path), file)

    def _change_name(self, text: str, change: Callable[[], None], source: FileModel, *others: FileModel) -> None:
        """After a failure, a change that is visible and then synced must last, as a mail queue assumes."""
        source.begin(None, is_atomic=True)
        is_applied = False
        with self._attempt(text):
            change()
            is_applied = True
        with self._attempt(f"sync the directory of {source.path}"):
            if is_applied or not self._mount.exists(source.path):
                self._mount.sync_directory(source.path.rpartition("/")[0])
                for file in (source, *others):
                    file.settle()


class Mover(Writer):
    """Renames a file in a directory of its own, as a mail queue does. A writer mostly meets a fault in an fsync."""

    weight = 0.5
    _directory = ""

    def hurry(self) -> None:
        self._hurried = 1

    def step(self) -> None:
        if self._files:
            self._move(self._files[0])
        elif self._directory:
            self._create(self._directory, self._draw.randbytes(4096))
        else:
            self._names += 1
            parent = self._draw.choice(DIRECTORIES)
            with self._attempt(f"create a queue in {parent}"):
                self._mount.mkdir(directory := f"{parent}/{self.name}-{self._names}")
                self._mount.sync_directory(parent)
                self._directory, self._hurried = directory, 1
        self._forget_unsettled()


class Reader(Program):
    """Reads the files of all writers, and snapshots."""

    def step(self) -> None:
        workload = self._workload
        snapshots = [found for found in workload.snapshots if found.region is self._mount.region and found.expected]
        if snapshots and self._draw.random() < 0.3:
            snapshot = self._draw.choice(snapshots)
            expected = self._draw.choice(snapshot.expected[-20:])
            with self._attempt(f"read {expected.file.path} in {snapshot.name}"):
                workload.read_snapshot(self._mount, snapshot, expected)
        elif workload.files:
            self._read(self._draw.choice(workload.files[-self._draw.choice((3, 30, 1000)) :]))

    def _read(self, file: FileModel) -> None:
        observation, may_lag = file.watch(), partial(self._workload.deployment.may_lag, self._mount.region)
        with self._attempt(f"read {file.path}"):
            try:
                objection = observation.objection(read_or_none(self._mount, file.path), may_be_stale=may_lag())
            except OSError as error:
                is_replaced = may_lag() or observation.is_changing or len(file.versions) - 1 > observation.first
                if error.errno != errno.ESTALE or not is_replaced:
                    raise
            else:
                HISTORY.require(not objection, "acknowledged data is readable", f"on {self._mount}, {objection}")


class Appender(Program):
    """Appends unique records to one file, as all mounts do."""

    def step(self) -> None:
        records = self._workload.records
        record = f"{self.name} {len(records)}".encode().ljust(_RECORD_BYTES - 1) + b"\n"
        records[record] = False
        with (
            self._attempt(f"append {record.decode().strip()}"),
            self._mount.open(LOG, os.O_WRONLY | os.O_APPEND) as log,
        ):
            log.write(record)
            log.fsync()
            records[record] = True


class Rival(Program):
    """Creates files in the active-active realm, under names that the other region uses at the same time."""

    def step(self) -> None:
        path, data = f"{SHARED}/item{now() // 3:.0f}", new_content(self._draw)
        with self._attempt(f"create {path}, {describe(data)}"), suppress(FileExistsError):
            with self._mount.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as opened:
                opened.write(data)
                opened.fsync()
            self._workload.shared.append(data)


def check_log(workload: Workload, data: bytes) -> None:
    found = Counter(data[start : start + _RECORD_BYTES] for start in range(0, len(data), _RECORD_BYTES))
    for record, count in found.items():
        HISTORY.require(record in workload.records, "results are right", f"nobody has appended {record!r}")
        HISTORY.require(count == 1, "nothing is applied twice or undone", f"the log has {record!r} {count} times")
    for record, is_synced in workload.records.items():
        HISTORY.require(record in found or not is_synced, "acknowledged data is readable", f"the log lacks {record!r}")


class Locker(Program):
    """Increments a counter under a lock. Sometimes it holds the lock for long."""

    def step(self) -> None:
        workload = self._workload
        with self._attempt("increment the counter"), self._mount.open(COUNTER, os.O_RDWR) as counter:
            try:
                counter.lock(waits=self._draw.random() < 0.3)
            except BlockingIOError:
                return
            workload.grants.append(granted := now())
            count = int(counter.read() or 0) + 1
            sleep(self._draw.choices((0.01, 1.0, 30.0), (20, 6, 1))[0])
            rival = workload.grants[-1]
            counter.write(b"%12d" % count)
            counter.fsync()
            text = f"{self.name} stored {count} under a lock from {granted:.3f}"
            HISTORY.require(rival == granted, "locks exclude", f"{text}, but another got it at {rival:.3f}")
            HISTORY.require(count not in workload.counts, "locks exclude", f"{text}, which was stored before")
            workload.counts.add(count)
            HISTORY.reached["increments under a lock"] += 1
