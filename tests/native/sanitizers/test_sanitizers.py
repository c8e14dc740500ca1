"""The tests of the C code pass under the address, undefined-behavior and thread sanitizers."""

import shutil

import pytest

from scripts import extensions
from tests.harness.sizes import size
from tests.native.sanitizers.sanitized_tree import SANITIZERS, SanitizedTree

pytestmark = [pytest.mark.slow, pytest.mark.duration(40)]

SHORT_SELECTIONS = {
    "address-undefined": "test_connection.py or test_block_checksums.py or (test_places.py and both)",
    "thread": "test_connection.py or test_kernel_reads.py",
}
MOUNT_TESTS = (
    "tests/cluster/test_native_reads.py",
    "tests/sharing/test_native_reads.py",
    "tests/mount/test_files.py",
    "tests/mount/test_sparse_files.py",
)


@pytest.fixture(scope="module", params=SANITIZERS, ids=lambda sanitizer: sanitizer.name)
def tree(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("sanitized")
    yield SanitizedTree(path, request.param)
    shutil.rmtree(path)


def test_a_bug_in_either_extension_is_reported(tree):
    for extension in extensions.declared():
        for function, text in tree.sanitizer.planted_bugs.items():
            code = f"import ctypes, {extension.name} as module; ctypes.CDLL(module.__file__).{function}()"
            assert text in tree.python("-c", code)[1]


def test_the_native_tests_pass(tree):
    selection = size(SHORT_SELECTIONS[tree.sanitizer.name], "")
    tree.assert_tests_pass("tests/native", "--ignore-glob=tests/native/*/*", "-m", "not mount", "-k", selection)


@pytest.mark.long
@pytest.mark.mount
def test_real_mounts_and_daemons_work(tree):
    tree.assert_tests_pass(*MOUNT_TESTS, DWFS_TEST_LONG="0")
