"""TLS streams, listeners and peer connections."""
