"""State machine rules for POSIX operations, sessions and leases."""
