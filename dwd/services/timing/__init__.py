"""Timeouts, scheduling helpers and latency measurement for trio tasks."""
