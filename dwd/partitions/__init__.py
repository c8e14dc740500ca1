"""Metadata partitions: Raft groups in their own processes, splits, moves and load balancing."""
