"""Pure formats and policies."""
