"""State machine rules for shipping, merging, conflict resolution and votes between regions."""
