"""The `dwfs` command: mount, umount, top and why-slow."""
