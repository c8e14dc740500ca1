"""Identifiers, units, limits, errors and the value types shared by all layers.

Values are immutable and pure: no I/O, clock or randomness.
"""
