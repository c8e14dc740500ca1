"""The public protocols between a daemon and its mounts, peers and command line. This package does no I/O."""
