"""The steps of scripts/build. They need only the standard library."""
