"""Ships changes and file data between regions, and enforces consistency levels."""
