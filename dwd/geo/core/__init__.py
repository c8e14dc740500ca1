"""Pure geo-replication logic that runs outside the state machine."""
