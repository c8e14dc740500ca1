"""Seeds of randomized tests: the default run repeats one, and each long run tries another."""

import secrets

from tests.harness.sizes import size


def seed_of_run(variable: str) -> int:
    """Return the seed for this run, or that of the environment variable if it is set."""
    return size(1, secrets.randbits(32), variable)
