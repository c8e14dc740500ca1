"""Pure geo-replication logic, with no I/O, clock or randomness."""
