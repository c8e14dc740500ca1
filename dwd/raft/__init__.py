"""The Raft algorithm as a state machine without I/O.

Messages, ticks and proposals go in; entries to write and to apply come out. Time is measured in ticks, randomness is
injected, and there are no callbacks. The caller runs the loop described in `dwd.raft.node`.
"""
