"""The fixtures for volumes, gateways and clusters."""

from tests.cluster.conftest import clusters  # noqa: F401
from tests.gateway.conftest import gateways, volumes  # noqa: F401
