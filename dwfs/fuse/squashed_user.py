"""The checks of a mount whose token is squashed, which report at once what the server would refuse later."""

import errno
import os
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.ids import InodeNumber
from dwd.statemachine.namespace import squash
from dwd.statemachine.schema.commands import MakeNode, RemoveXattr, SetAttributes, SetXattr
from dwfs.engine.namespace import Namespace

_WANTED: Final = {os.O_RDONLY: os.R_OK, os.O_WRONLY: os.W_OK}


@attrs.frozen
class SquashedUser:
    """The user as whom every process acts. Methods raise NamespaceRefusal."""

    _user: Identity
    _namespace: Namespace

    def own(self, node: MakeNode) -> MakeNode:
        """Return a creation with the user as its owner."""
        node = replace(node, uid=self._user.uid, gid=node.gid if self._user.is_member(node.gid) else self._user.gid)
        squash.check_values(self._user, node)
        return node

    async def check_change(self, change: SetAttributes | SetXattr | RemoveXattr) -> None:
        """Check a change of attributes."""
        inode = await self._namespace.attributes(change.number)
        squash.check_values(self._user, change, inode)
        if isinstance(change, SetAttributes) and (change.mode, change.uid, change.gid) == (None, None, None):
            await self.check_open(change.number, os.O_WRONLY)

    async def check_open(self, number: InodeNumber, flags: int) -> None:
        """Check the opening of an existing file."""
        inode = await self._namespace.attributes(number)
        wanted = _WANTED.get(flags & os.O_ACCMODE, os.R_OK | os.W_OK) | (os.W_OK if flags & os.O_TRUNC else 0)
        if not squash.permits(self._user, inode, await self._namespace.access_acl(inode), wanted):
            raise NamespaceRefusal(errno.EACCES)
