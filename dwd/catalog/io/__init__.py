"""The child processes that build and query the projection."""
