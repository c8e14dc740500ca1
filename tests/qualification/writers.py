"""Programs that make system calls directly, and know the checksum of everything that they write."""

import os
from collections import defaultdict

from dwd.system.host.durable_files import sync_directory
from tests.qualification.program import Program, checksum, content, difference, read_or_none, write
from tests.qualification.records import Record, faults_of, is_disrupted

_FILES_KEPT = 120
_WRITE_BACK_S = 35  # a closed file stays in its mount for this long if the volume is unavailable
_MOUNT_KILLS = {"kill_mount", "crash_host", "lose_node", "crash_primary_region"}
_BLOCKS, _BLOCK_BYTES = 16, 4096


class Writer(Program):
    """Creates, syncs and later removes files."""

    interval_s = 2.0
    is_verified_while_running = True

    def step(self, number):
        write(self.directory / str(number), content(f"{self.name}/{number}"))
        self._remove_old_files(number)
        sync_directory(self.directory)

    def verify(self, directory):
        acknowledged = self.record.acknowledged()
        removed = {step for step in acknowledged if step <= acknowledged[-1] - _FILES_KEPT}
        if returned := removed & set(map(int, os.listdir(directory))):
            yield "lost", f"removed files have returned: {sorted(returned)[:10]}"
        yield from self._verify_files(directory, set(acknowledged) - removed)

    def _remove_old_files(self, number):
        """Also verify the file that the next step removes."""
        violations = list(
            self._verify_files(self.directory, {number + 1 - _FILES_KEPT} & {*self.record.acknowledged()})
        )
        names = os.listdir(self.directory)  # fails if the file seemed missing because the mount has ended
        self.report(violations)
        for name in names:
            if int(name) <= number - _FILES_KEPT:
                (self.directory / name).unlink()

    def _verify_files(self, directory, steps):
        for step, actual, expected in self._differing(directory, steps):
            yield "lost", f"file {step} {difference(actual, expected)}"

    def _differing(self, directory, steps):
        for step in sorted(steps):
            actual, expected = read_or_none(directory / str(step)), content(f"{self.name}/{step}")
            if actual != expected and step > self.record.last_begun() - _FILES_KEPT:
                yield step, actual, expected


class Closer(Writer):
    """Closes files without syncing them. Each must be whole, kept for the operator, or lost with its mount."""

    def step(self, number):
        write(self.directory / str(number), content(f"{self.name}/{number}"), sync=False)
        self._remove_old_files(number)

    def verify(self, directory):
        return self._verify_files(directory, self.record.acknowledged()[-_FILES_KEPT:])

    def _verify_files(self, directory, steps):
        for step, actual, expected in self._differing(directory, steps):
            closed = next(event["time"] for event in self.record.events("acknowledged") if event["step"] == step)
            faults = [
                fault for fault in faults_of(self.root) if fault["kind"] in _MOUNT_KILLS and closed <= fault["ended"]
            ]
            if actual is not None:
                yield "short", f"closed file {step} {difference(actual, expected)}"
            elif not is_disrupted(faults, self.host, closed, closed + _WRITE_BACK_S):
                kept = directory.parents[1].glob("lost+found.dwfs/*/*")
                if not any(path.read_bytes() == expected for path in kept):
                    yield "lost", f"closed file {step} is missing, although its mount was not killed"


class Appender(Program):
    """Appends records to a file that all hosts share."""

    interval_s = 2.0
    is_shared = True
    is_verified_while_running = True

    def step(self, number):
        text = f"{self.host} {number}".encode()
        write(self.directory / "log", b"%s %s\n" % (text, checksum(text).encode()), "ab")

    def verify(self, directory):
        acknowledged, steps = self.record.acknowledged(), []
        for line in (directory / "log").read_bytes().splitlines():
            text, _, digest = line.rpartition(b" ")
            if checksum(text).encode() != digest:
                yield "lost", f"a record is damaged: {line[:80]}"
            elif text.split()[0] == self.host.encode():
                steps.append(int(text.split()[1]))
        yield from self.exactly_once(steps, acknowledged)


class Probe(Program):
    """Overwrites and syncs one block at a time. The duration of its steps shows when its mount pauses."""

    _recent = ()  # the last steps that succeeded

    def interval_at(self, rate):
        return 0.7  # the resolution of the measurement

    def prepare(self):
        super().prepare()
        write(self.directory / "blocks", bytes(_BLOCKS * _BLOCK_BYTES))

    def step(self, number):
        if number % (_BLOCKS // 2) == 0:
            self.report(self._verify_blocks(self.directory, self._recent))
        write(self.directory / "blocks", _block(number), "r+b", number % _BLOCKS * _BLOCK_BYTES)
        self._recent = (*self._recent[-_BLOCKS:], number)

    def verify(self, directory):
        return self._verify_blocks(directory, self.record.acknowledged())

    def _verify_blocks(self, directory, steps):
        data = (directory / "blocks").read_bytes()
        for index, step in {step % _BLOCKS: step for step in steps}.items():
            block = data[index * _BLOCK_BYTES :][:_BLOCK_BYTES]
            stored = int.from_bytes(block[:8])
            if stored < step or block != _block(stored):
                yield "lost", f"block {index} is torn or outdated: it begins with step {stored}, not {step}"


def _block(number):
    return number.to_bytes(8) * (_BLOCK_BYTES // 8)


class Maildir(Program):
    """Competes with the other hosts for the messages of a queue, and then delivers one."""

    interval_s = 3.0
    is_shared = True

    def prepare(self):
        for name in ("tmp", "new", "cur"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)

    def step(self, number):
        new, current = self.directory / "new", self.directory / "cur"
        for name in os.listdir(new):
            try:
                (new / name).rename(current / f"{name}:{self.host}")
            except FileNotFoundError:
                continue  # another host has claimed it
        sync_directory(current)
        for name in os.listdir(current):
            message, owner = name.split(":")
            if owner == self.host:
                self.record.add("received", message=message, checksum=checksum((current / name).read_bytes()))
                (current / name).unlink()
        message = f"{self.host}.{number}"
        write(self.directory / "tmp" / message, content(message, 200_000))
        (self.directory / "tmp" / message).rename(new / message)
        sync_directory(new)

    def verify(self, directory):
        holders = defaultdict(set)
        for path in self.record.path.parent.glob("maildir-*.jsonl"):
            for event in Record(path).events("received"):
                holders[event["message"]].add((path.stem.removeprefix("maildir-"), event["checksum"]))
        for path in (*directory.glob("new/*"), *directory.glob("cur/*")):
            message, _, owner = path.name.partition(":")
            holders[message].add((owner, checksum(path.read_bytes())))
        steps = []
        for message, copies in holders.items():
            sender, number = message.split(".")
            if sender == self.host:
                steps += [int(number)] * len(copies)
                if {digest for _, digest in copies} != {checksum(content(message, 200_000))}:
                    yield "lost", f"message {message} arrived with other contents: {copies}"
        yield from self.exactly_once(steps, self.record.acknowledged())
