"""File system logic: sends requests to the daemon, keeps the caches coherent and flushes dirty data.

Errors are raised as `Refusal` or `Fault`. Only dwfs.fuse.errno_map converts them to errno values.
"""
