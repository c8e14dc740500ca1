"""The FUSE client. It talks to the local daemon and keeps no durable state.

Layers, from the top: the command line and the wiring of a mount, the pyfuse3 handlers, the engine (file system logic),
the daemon client, and the pure handle tables and caches. See docs/internals/architecture.md.
"""
