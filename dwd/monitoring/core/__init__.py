"""Pure monitoring logic: Grafana dashboards, alert rules and redaction."""
