"""Names and directories: names are bytes, and a listing is complete while the directory changes."""

import errno
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.mount.volume import Volume, run, wait_until

pytestmark = pytest.mark.mount

_NEIGHBOURS_PROGRAM = """
import os, sys
folder, number = sys.argv[1], 0
while not os.path.exists(folder + "/stop"):
    number += 1
    for name in (f"come-{number}", f"longer-{'n' * (number % 200)}-{number}"):
        os.close(os.open(f"{folder}/{name}", os.O_CREAT | os.O_WRONLY))
    if number > 20:
        os.unlink(f"{folder}/come-{number - 20}")
        os.rename(f"{folder}/longer-{'n' * ((number - 20) % 200)}-{number - 20}", f"{folder}/moved-{number % 50}")
"""


def _make(directory: Path, name: bytes) -> None:
    with open(os.fsencode(directory) + b"/" + name, "wb") as file:
        file.write(name)


def _read(directory: Path, name: bytes) -> bytes:
    with open(os.fsencode(directory) + b"/" + name, "rb") as file:
        return file.read()


def test_every_byte_in_names(shared: Volume, directory: Path) -> None:
    """Covers all 253 valid one-byte names, a name with all 254 valid bytes, newlines, and invalid UTF-8."""
    allowed = [byte for byte in range(1, 256) if byte != ord("/")]
    names = [bytes([byte]) for byte in allowed if byte != ord(".")]
    assert len(names) == 253
    names += [bytes(allowed), b"line\nbreak", b"caf\xe9", b"\xff\xfe", b" ", b"...", b"-rf", b"*", "zażółć".encode()]
    names = sorted(set(names))
    for name in names:
        _make(directory, name)
    assert sorted(os.listdir(os.fsencode(directory))) == names
    assert [_read(directory, name) for name in names] == names
    target = shared.root / "copy"
    run("cp", "-a", directory, target)
    assert sorted(os.listdir(os.fsencode(target))) == names
    for name in names:
        os.unlink(os.fsencode(directory) + b"/" + name)
    assert os.listdir(directory) == []


def test_names_are_limited_to_255_bytes(directory: Path) -> None:
    """Every call that takes a name fails with ENAMETOOLONG at 256 bytes. A symlink target can have 4,095."""
    longest, longer = b"n" * 255, b"n" * 256
    _make(directory, longest)
    assert _read(directory, longest) == longest
    base = os.fsencode(directory) + b"/"
    calls: list[Callable[[], object]] = [
        lambda: os.open(base + longer, os.O_CREAT | os.O_WRONLY),
        lambda: os.stat(base + longer),
        lambda: os.mkdir(base + longer),
        lambda: os.rename(base + longest, base + longer),
        lambda: os.link(base + longest, base + longer),
        lambda: os.symlink(b"x", base + longer),
        lambda: os.mkfifo(base + longer),
        lambda: os.unlink(base + longer),
        lambda: os.rmdir(base + longer),
        lambda: os.symlink(b"t" * 4096, base + b"link"),
    ]
    for call in calls:
        with pytest.raises(OSError, match="File name too long") as raised:
            call()
        assert raised.value.errno == errno.ENAMETOOLONG
    os.symlink(b"t" * 4095, base + b"link")
    assert os.readlink(base + b"link") == b"t" * 4095
    assert sorted(os.listdir(base)) == [b"link", longest]


@pytest.mark.long
def test_a_listing_is_complete_during_concurrent_changes(directory: Path) -> None:
    """Every entry that exists throughout the listing appears exactly once."""
    expected = {f"stays-{number:04}" for number in range(3000)}
    for name in expected:
        (directory / name).touch()
    churner = subprocess.Popen([sys.executable, "-c", _NEIGHBOURS_PROGRAM, str(directory)])
    seen_others = 0
    try:
        wait_until(lambda: len(os.listdir(directory)) > 3000, "the other process creates files")
        for _ in range(15):
            names = os.listdir(directory)
            stayed = [name for name in names if name.startswith("stays-")]
            assert len(stayed) == 3000
            assert set(stayed) == expected
            seen_others += len(names) - 3000
        assert churner.poll() is None, "the other process ran throughout"
    finally:
        (directory / "stop").touch()
        churner.wait(30)
    assert churner.returncode == 0
    assert seen_others > 0


@pytest.mark.long
def test_removing_while_listing(directory: Path) -> None:
    """Removing 5,000 entries with `rm -r` misses none, although it deletes them during the listing."""
    tree = directory / "tree"
    tree.mkdir()
    for number in range(5000):
        (tree / f"{number:x}").touch()
    run("rm", "-r", tree)
    assert not tree.exists()


@pytest.mark.long
def test_concurrent_directory_scans_are_independent(directory: Path) -> None:
    """A new scan also sees new entries."""
    for number in range(500):
        (directory / f"{number}").touch()
    with os.scandir(directory) as iterator, os.scandir(directory) as second_scan:
        first = [next(iterator).name for _ in range(100)]
        complete = sorted(entry.name for entry in second_scan)
        rest = [entry.name for entry in iterator]
    assert sorted(first + rest) == complete
    assert len(set(complete)) == 500
    (directory / "new").touch()
    assert "new" in os.listdir(directory)


@pytest.mark.long
def test_deep_tree(directory: Path) -> None:
    """A tree of 200 levels, with a path longer than PATH_MAX, can be created, walked and removed."""
    directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    for number in range(200):
        name = f"a-directory-with-a-long-name-{number}"
        os.mkdir(name, dir_fd=directory_fd)
        child_fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY, dir_fd=directory_fd)
        os.close(directory_fd)
        directory_fd = child_fd
    with open(os.open("file", os.O_CREAT | os.O_WRONLY, dir_fd=directory_fd), "wb") as file:
        file.write(b"bottom")
    os.close(directory_fd)
    found = run("find", ".", "-name", "file", cwd=directory).stdout
    assert found.count("/") == 201
    assert len(found) > 4096
    run("rm", "-r", "a-directory-with-a-long-name-0", cwd=directory)
    assert os.listdir(directory) == []
