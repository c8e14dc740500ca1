"""The C parsers survive coverage-guided fuzzing. scripts/fuzz --native runs longer, with new seeds."""

import shutil

import pytest

from tests.harness.sizes import size
from tests.native.fuzzing.fuzzers import SOURCES, TARGETS, Fuzzers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.duration(20),
    pytest.mark.skipif(shutil.which("clang") is None, reason="needs clang: scripts/setup --tests"),
]

REMOVED_CHECKS = {
    "frames": ("place.c", "frames->counter_at < NONCE_BYTES", "true"),
    "fuse_read": ("kernel_reads.c", "length != sizeof request", "false"),
    "place": ("node_sources.c", "status < READ_FAILED", "true"),
    "read_request": ("read_server.c", "ticket.length > sizeof received", "false"),
    "shard_header": ("shard_header.c", "header->length <= header->block_bytes * SHARD_BLOCKS_MAX", "true"),
    "ticket": ("place_reader.c", "(uint64_t)offset + length > place->length", "false"),
}


@pytest.fixture(scope="module")
def fuzzers(tmp_path_factory):
    return Fuzzers(tmp_path_factory.mktemp("fuzzers"))


@pytest.mark.parametrize("target", TARGETS)
def test_no_input_breaks_a_parser(fuzzers, target, tmp_path):
    runs = size(2000, 200_000)
    result = fuzzers.run(target, 1, f"-runs={runs}", tmp_path)
    assert not result.crash, result.crash
    assert result.executions >= runs


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS)
def test_a_removed_check_is_found(target, tmp_path):
    name, check, replacement = REMOVED_CHECKS[target]
    source = shutil.copytree(SOURCES, tmp_path / "sources") / name
    assert check in source.read_text()
    source.write_text(source.read_text().replace(check, replacement))
    assert Fuzzers(tmp_path, source.parent).run(target, 1, "-runs=500000", tmp_path).crash
    assert list(tmp_path.glob(f"{target}-crash-*"))
