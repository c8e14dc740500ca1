"""The stored format: commands, keys, records and `State`."""
