"""Saving a copy of a stopped node and putting it back."""

import os
import shutil

from tests.mount.volume import durably, run

CONTENT = os.urandom(1 << 20)


def save_copy(paths, suffix):
    for path in paths:
        run("cp", "-a", path, f"{path}{suffix}")


def put_back(paths, suffix):
    for path in paths:
        shutil.rmtree(path)
        run("cp", "-a", f"{path}{suffix}", path)


def write_file(machine, name):
    durably(machine.mount("-o", "noautostart") / name, CONTENT)
    machine.unmount()


def read_file(machine, name):
    try:
        return (machine.mount("-o", "noautostart") / name).read_bytes()
    finally:
        machine.unmount()
