"""A change that meets a closed realm waits until that is open, and is asked for anew: programs are not to notice.

Rules: the log has declined it, and keeps that under the number of its request. So it is the mount that asks again.
"""

import errno
from typing import Final

import trio

from dwd.namespace import merging
from dwd.namespace.commands import Shippable, StoreData
from dwd.namespace.outcomes import Refused
from dwd.namespace.realms import is_changed_here, may_change
from dwd.namespace.state import State

NOT_AT_HOME: Final = Refused(errno.EROFS)
ASK_ANEW: Final = Refused(errno.EAGAIN)
_WAIT_S_MAX: Final = 25.0  # less than a mount waits for an answer
_LOOK_S: Final = 0.05


async def when_open(state: State, operation: Shippable, *, may_forward: bool) -> Refused:
    """What is to be said of a change that came to EROFS: ASK_ANEW as soon as it would not, or else NOT_AT_HOME.

    Bytes are asked for anew also if it stays closed: `write` has taken them, and their mount keeps them until then.
    """
    with trio.move_on_after(_WAIT_S_MAX):
        while (realm := may_change(state, merging.as_it_is_called(state, operation))) is not None:
            if not (realm.closed and is_changed_here(state, realm)):
                is_sent = may_forward and realm.forwards and realm.home != state.volume.region
                return ASK_ANEW if is_sent else NOT_AT_HOME
            await trio.sleep(_LOOK_S)
        return ASK_ANEW
    return ASK_ANEW if isinstance(operation, StoreData) else NOT_AT_HOME
