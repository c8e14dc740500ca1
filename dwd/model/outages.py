"""The phrases by which a hard mount tells an outage from a permanent failure that has the same error code.

Mounts look for them in the messages of other releases, so they never change.
"""

from typing import Final

UNREADABLE_NOW: Final = "cannot be read now"  # the data probably still exists
# A request that fails with one of these has not been logged.
NO_LEADER: Final = "no leader is responding"
NO_DATABASE: Final = "the database is unavailable"
REGION_PAUSED: Final = "is paused here"  # a region that was removed gets the same code
# After one of these, no repetition can confirm a change.
PRIMARY_REPLACED: Final = "another region has become the primary"
PRIMARY_REELECTED: Final = "the primary region was re-elected"
