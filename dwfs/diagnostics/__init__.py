"""Records of slow operations and their analysis."""
