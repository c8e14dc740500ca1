"""SQL queries over a projection of the metadata."""
