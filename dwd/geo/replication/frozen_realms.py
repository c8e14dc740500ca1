"""Transparent retry of changes to a frozen realm once it is unfrozen.

The refusal is stored under the change's request number, so the mount must retry with a new request.
"""

import errno
from typing import Final

import trio

from dwd.statemachine.geo import merge
from dwd.statemachine.geo.realms import NOT_AT_HOME, is_changed_here, may_change
from dwd.statemachine.schema.commands import Shippable, StoreData
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.state import State

ASK_ANEW: Final = Refused(errno.EAGAIN)
_WAIT_S_MAX: Final = 25.0  # shorter than a mount's reply timeout
_LOOK_S: Final = 0.05


async def when_open(state: State, operation: Shippable, *, may_forward: bool) -> Refused:
    """Return the reply for a change that got EROFS: ASK_ANEW once a retry can succeed, else NOT_AT_HOME.

    Data writes get ASK_ANEW even if the realm stays frozen, because `write` has already accepted the data and the mount
    keeps it until it can be stored.
    """
    with trio.move_on_after(_WAIT_S_MAX):
        while (realm := may_change(state, merge.as_it_is_called(state, operation))) is not None:
            if not (realm.closed and is_changed_here(state, realm)):
                is_sent = may_forward and realm.forwards and realm.home != state.volume.region
                return ASK_ANEW if is_sent else NOT_AT_HOME
            await trio.sleep(_LOOK_S)
        return ASK_ANEW
    return ASK_ANEW if isinstance(operation, StoreData) else NOT_AT_HOME
