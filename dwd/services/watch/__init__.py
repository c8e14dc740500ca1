"""Monitoring services of a node: health, metrics, traces and status."""
