"""Cache structures and policies of the mount. Pure: no I/O, no clock, no trio.

Times are passed as arguments. Decisions are returned as values, and dwfs.engine carries them out.
"""
