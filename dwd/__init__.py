"""The storage daemon: one trio process per node, which owns all durable state.

Start with docs/internals/architecture.md. The layers and their import rules are defined in pyproject.toml.
"""
