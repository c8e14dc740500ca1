"""The entry point of the container image, which turns environment variables into commands."""
