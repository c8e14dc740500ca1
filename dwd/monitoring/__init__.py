"""Health, status and metrics of a node."""
