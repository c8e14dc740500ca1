"""Prefetch of small files that were written together.

This needs new mounts: a writer that backs off after lease conflicts stores each file separately, and a reader whose
prefetches find nothing runs out of credit.
"""

import os
import time
from functools import partial

import pytest

from tests.harness.stopped import completes_without, in_some_attempt

pytestmark = pytest.mark.mount

NAMES = [f"file{number}" for number in range(20)]


@pytest.mark.long
def test_reading_a_small_file_caches_its_neighbors_until_they_change(deployment, two_mounts):
    contents = {name: os.urandom(20_000) for name in NAMES}

    def read_all(directory, names):
        for name in names:
            with open(name, "rb", opener=partial(os.open, dir_fd=directory)) as file:
                assert file.read() == contents[name]

    def attempt(number):
        written = two_mounts[1] / str(number)
        written.mkdir()
        for name, content in contents.items():
            (written / name).write_bytes(content)
        directory = os.open(two_mounts[0] / written.name, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.listdir(directory)
            read_all(directory, NAMES[10:11])
            time.sleep(0.3)  # the prefetch runs in the background
            if not completes_without(deployment.daemon, partial(read_all, directory, NAMES[11:13])):
                return False  # further misses would spend the credit of the next attempt
            contents[NAMES[9]] = os.urandom(20_000)
            (written / NAMES[9]).write_bytes(contents[NAMES[9]])
            read_all(directory, NAMES)
            return True
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)
