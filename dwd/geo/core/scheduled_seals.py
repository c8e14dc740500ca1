"""The scheduled retention commands that would fail if a directory became active-active."""

import msgspec

from dwd.model.errors import NamespaceRefusal
from dwd.model.escaping import read_name
from dwd.model.inode import Inode
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.namespace.partitions import ancestors
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State


class _Job(msgspec.Struct):
    command: tuple[str, ...]


_JOB = msgspec.json.Decoder(_Job)


def sealing_job(state: State, directory: Inode) -> str:
    """Return the name of a job that seals a tree above or in a directory, or an empty string."""
    start, end = keys.documents("schedules")
    for key, raw in state.store.range(start, end):
        command = _JOB.decode(records.DOCUMENT.decode(raw).value).command
        if command[:2] == ("retention", "set") and any(_overlaps(state, word, directory) for word in command[2:]):
            return key[len(start) :].decode()
    return ""


def _overlaps(state: State, word: str, directory: Inode) -> bool:
    try:
        top = resolve(state, read_name(word))
    except NamespaceRefusal:
        return False  # the word is not a path
    is_inside = top.realm == directory.realm and directory.number in ancestors(state, top.number)
    return is_inside or top.number in ancestors(state, directory.number)
