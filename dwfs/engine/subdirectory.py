"""The directory that `-o subdir=` makes the root of a mount."""

from dwd.model.errors import BadConfig, NamespaceRefusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import NAME_BYTES_MAX
from dwfs.engine.namespace import Namespace


async def find_root(namespace: Namespace, path: bytes, top: InodeNumber = ROOT) -> InodeNumber:
    """Return the directory at a path from `top`. Symbolic links are not followed.

    Raises:
        BadConfig: there is no such directory.
    """
    number, prefix, place = top, b"", "the volume" if top == ROOT else "the token's directory"
    try:
        await namespace.attributes(top)
    except NamespaceRefusal as refusal:
        raise BadConfig("the token's directory has been removed; add a user for another directory") from refusal
    for name in filter(None, path.split(b"/")):
        prefix += b"/" + name
        found = await namespace.lookup(number, name) if len(name) <= NAME_BYTES_MAX else None
        if found is None or not found.is_directory:
            problem = f"does not exist in {place}" if found is None else "is not a directory"
            raise BadConfig(f"subdir={shown_name(path)}: {shown_name(prefix)} {problem}")
        number = found.number
    return number
