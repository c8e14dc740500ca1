"""Users of the network interfaces: their POSIX identity and their role."""

import enum

import msgspec


class Role(enum.StrEnum):
    """What a user may do besides accessing files under its own uid and groups. The values are stored."""

    USER = "user"  # nothing else
    VIEWER = "viewer"  # admin commands that view state
    OPERATOR = "operator"  # also those that start work without lasting changes
    ADMIN = "admin"  # all admin commands, and client-only mounts
    AUDITOR = "auditor"  # what a viewer may, and reading the audit log; from cluster version 4
    MOUNT = "mount"  # client-only mounts, which are trusted with every file in their scope; no admin commands


class Identity(msgspec.Struct, frozen=True):
    """An authenticated user. Uid 0 overrides file permissions, whatever the role."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()  # supplementary
    role: Role = Role.USER

    def is_member(self, group: int) -> bool:
        """Return whether the user belongs to a group."""
        return group == self.gid or group in self.groups
