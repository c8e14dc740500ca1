"""Authentication of nodes and clients."""
