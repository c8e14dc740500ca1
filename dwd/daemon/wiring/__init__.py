"""Construction of a node's services: root.py and group.py, their shared builders, and one module for each feature."""
