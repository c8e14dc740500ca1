"""Changes the primary region or the configuration of a realm."""
