"""Cross-region replication, resync, failover and conflict handling."""
