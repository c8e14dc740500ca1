"""Benchmarks and their support modules. Run a benchmark with `scripts/bench NAME`."""
