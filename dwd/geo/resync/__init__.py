"""Compares regions and resynchronizes those that differ."""
