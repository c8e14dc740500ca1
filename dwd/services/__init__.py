"""Import paths of earlier releases, kept as aliases."""
