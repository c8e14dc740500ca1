"""Re-export the file creation load generator for the tests that share it with the benchmarks."""

from scripts.benchmarks.create_load import close_creators, create_many, open_creators

__all__ = ["close_creators", "create_many", "open_creators"]
