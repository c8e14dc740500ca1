"""Entry point for `dwd` and `python -m dwd`."""

import sys

from dwd.loading import loading

with loading():
    from dwd.cli import main

__all__ = ["main"]

if __name__ == "__main__":
    sys.exit(main())
