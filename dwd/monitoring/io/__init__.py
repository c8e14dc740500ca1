"""Monitoring drivers: trace export, dashboard files and host diagnostics."""
