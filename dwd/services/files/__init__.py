"""Services for mounts: sessions, file reads and writes, orphans and space accounting."""
