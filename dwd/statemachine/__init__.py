"""The replicated state machine. `apply` is deterministic: it has no I/O, clock or randomness."""
