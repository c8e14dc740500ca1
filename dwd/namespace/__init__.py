"""The namespace: a deterministic state machine over an ordered key-value store.

apply() takes a command and its log index and returns an outcome. Time, inode numbers, randomness and placement are all
carried in the command, so this package performs no I/O and reads no clock. A refused command changes nothing.
"""
