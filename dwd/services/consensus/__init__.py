"""Driver for one Raft group: the log, the state store, snapshots and this node's status in the group."""
