"""The mount's connection to the daemon."""
