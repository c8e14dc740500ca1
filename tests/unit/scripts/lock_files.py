"""The versions that the lock files pin."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
LOCKS = ["requirements.lock", "requirements-dev.lock", "requirements-build.lock"]


def pins(text: str) -> dict[str, str]:
    """Return the pinned version of each package in a lock file."""
    return dict(re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE))


RUNTIME, DEVELOPMENT, BUILD = (pins((ROOT / lock).read_text()) for lock in LOCKS)
