"""`dwfs bench`: a short benchmark of a directory, and its comparison with a stored baseline."""
