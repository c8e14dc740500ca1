"""Entry point for `dwfs` and `python -m dwfs`."""

import sys

from dwd.loading import loading

with loading():
    from dwfs.cli import main

__all__ = ["main"]

if __name__ == "__main__":
    sys.exit(main())
