"""Fixtures for the tests of encrypted and compressed volumes."""

import pytest

from tests.cluster.conftest import clusters  # noqa: F401 - fixtures
from tests.encryption.plaintext import new_key
from tests.external.conftest import s3, url  # noqa: F401 - fixtures
from tests.mount.conftest import pytest_runtest_makereport, volumes  # noqa: F401 - fixtures
from tests.regions.conftest import sites  # noqa: F401 - fixtures


@pytest.fixture
def key(tmp_path):
    return new_key(tmp_path / "root.key")


@pytest.fixture
def other_key(tmp_path):
    return new_key(tmp_path / "other key")
