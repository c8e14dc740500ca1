"""The `dwd` command: argument parsing, output and offline commands."""
