"""What a mount is started with: the options of -o, read into one frozen value.

Rules: an option that is not known is refused, with its name; one that restricts is never dropped.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import attrs

from dwd.model.errors import BadConfig
from dwd.model.tiers import Availability, Tier
from dwd.model.units import GIB, KIB, MIB, TIB
from dwfs.cache.blocks import CACHE_BYTES_MAX

TIMEOUT_DEFAULT_S: Final = 30.0
_TIMEOUT_MAX_S: Final = 3600.0
_SUBTYPE: Final = "dwfs"
_FOR_THE_KERNEL: Final = frozenset({"dev", "nodev", "suid", "nosuid", "exec", "noexec", "dirsync"})
_DEFAULTS: Final = frozenset({"defaults", "default_permissions", "nodiratime"})  # so it is anyway
_SWITCHES: Final = ("ro", "rw", "noatime", "relatime", "strictatime", "allow_other", "sync", "async")
_VALUED: Final = (
    "timeout=SECONDS",
    "fsname=NAME",
    "trace_rate=R",
    "cache_memory=SIZE",
    "cache_dir=DIR",
    "cache_size=SIZE",
)
_SIZE: Final = re.compile(r"([0-9]{1,15})(?:([KMGT])(?:iB)?)?", re.ASCII | re.IGNORECASE)
_UNITS: Final = {"": 1, "K": KIB, "M": MIB, "G": GIB, "T": TIB}
SOCKET_NAME: Final = "mount.sock"  # in the data folder
DATA_VARIABLE: Final = "DWFS_DATA"


@attrs.frozen
class MountOptions:
    """The -o options."""

    read_only: bool = False
    atime: bool = True  # by the relatime rule, unless strict
    strict_atime: bool = False  # at every read that the kernel passes on
    allow_other: bool = False
    sync: bool = False  # every write and every change is durable before it returns
    timeout: float = TIMEOUT_DEFAULT_S  # of waiting for a daemon that does not answer
    fsname: str | None = None
    trace_rate: float | None = None  # the share of operations that is traced; None: as the daemon says
    cache_memory: int = CACHE_BYTES_MAX  # for blocks of files
    cache_dir: Path | None = None  # None: there is no disk cache
    cache_size: int = GIB
    kernel: tuple[str, ...] = ()

    def for_fuse(self, data: Path) -> set[str]:
        """What libfuse is told. The source that df and mount show is the data folder, unless named."""
        name = os.fsencode(self.fsname or data).decode("ascii", "backslashreplace")  # pyfuse3 takes nothing else
        name = name.replace("\\", "\\\\").replace(",", "\\,")
        options = {f"fsname={name}", f"subtype={_SUBTYPE}", "default_permissions", *self.kernel}
        if self.allow_other:
            options.add("allow_other")
        if self.read_only:
            options.add("ro")
        if not self.atime:
            options.add("noatime")
        return options


@attrs.frozen
class VolumeOptions:
    """How a local volume is made, if it is not there: what `dwd serve` is told."""

    data: Path
    bricks: int | None = None
    brick_paths: tuple[Path, ...] = ()
    protection: str | None = None
    metadata_mirrors: int | None = None
    tier: Tier | None = None
    availability: Availability | None = None

    def shape(self) -> list[str]:
        """All but the data folder, as the arguments of `dwfs mount` and of `dwd serve` say it."""
        arguments = [] if self.bricks is None else ["--bricks", str(self.bricks)]
        for path in self.brick_paths:
            arguments += ["--brick", str(path)]
        if self.protection is not None:
            arguments += ["--protection", self.protection]
        if self.tier is not None:
            arguments += ["--tier", self.tier]
        if self.availability is not None:
            arguments += ["--availability", self.availability]
        if self.metadata_mirrors is not None:
            arguments += ["--metadata-mirrors", str(self.metadata_mirrors)]
        return arguments


def default_data() -> Path:
    """The data folder when none is named."""
    named = os.environ.get(DATA_VARIABLE)
    return Path(named) if named else Path.home() / ".local/share/dwfs"


def parse_options(words: Iterable[str], *, is_root: bool) -> MountOptions:
    """Read the words of -o; of two that contradict each other the later holds. A mount by root is for every user.

    Raises:
        BadConfig: a word is unknown, or its value cannot be used.
    """
    options, is_sized = MountOptions(allow_other=is_root), False
    for word in words:
        options = _with_cache_option(options, word) or _with_option(options, word)
        is_sized |= word.startswith("cache_size=")
    if is_sized and options.cache_dir is None:
        raise BadConfig("mount option cache_size is of the disk cache: say where that is to be, with cache_dir=DIR")
    return options


def _with_cache_option(options: MountOptions, word: str) -> MountOptions | None:
    name, _, value = word.partition("=")
    match name:
        case "cache_memory":
            return attrs.evolve(options, cache_memory=_size(name, value, 0))
        case "cache_size":
            return attrs.evolve(options, cache_size=_size(name, value, MIB))
        case "cache_dir" if Path(value).is_absolute():
            return attrs.evolve(options, cache_dir=Path(value))
        case "cache_dir":
            raise BadConfig(f"mount option cache_dir={value!r}: give a folder by its whole path, from /")
        case _:
            return None


def _with_option(options: MountOptions, word: str) -> MountOptions:
    name, _, value = word.partition("=")
    if name == "timeout":
        return attrs.evolve(options, timeout=_timeout(value))
    if name == "trace_rate":
        return attrs.evolve(options, trace_rate=_rate(value))
    if name == "fsname" and value:
        return attrs.evolve(options, fsname=value)
    if word in _FOR_THE_KERNEL:
        return attrs.evolve(options, kernel=(*options.kernel, word))
    if word in _DEFAULTS:
        return options
    switched = _switched(options, word)
    if switched is not None:
        return switched
    known = ", ".join(sorted({*_SWITCHES, *_FOR_THE_KERNEL, *_DEFAULTS, *_VALUED}))
    raise BadConfig(f"mount option {word!r} is unknown; known are: {known}")


def _switched(options: MountOptions, word: str) -> MountOptions | None:
    match word:
        case "ro" | "rw":
            return attrs.evolve(options, read_only=word == "ro")
        case "noatime" | "relatime" | "strictatime":
            return attrs.evolve(options, atime=word != "noatime", strict_atime=word == "strictatime")
        case "allow_other":
            return attrs.evolve(options, allow_other=True)
        case "sync" | "async":
            return attrs.evolve(options, sync=word == "sync")
        case _:
            return None


def _timeout(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= _TIMEOUT_MAX_S:
        raise BadConfig(f"mount option timeout={text!r}: give seconds, more than 0 and at most {_TIMEOUT_MAX_S:.0f}")
    return seconds


def _size(name: str, text: str, least: int) -> int:
    found = _SIZE.fullmatch(text)
    size = int(found[1]) * _UNITS[(found[2] or "").upper()] if found else -1
    if not least <= size <= TIB:
        raise BadConfig(f"mount option {name}={text!r}: give a size such as 512M or 10G, from {least // MIB}M to 1T")
    return size


def _rate(text: str) -> float:
    try:
        rate = float(text)
    except ValueError:
        rate = -1.0
    if not 0.0 <= rate <= 1.0:
        raise BadConfig(f"mount option trace_rate={text!r}: give a share, from 0 to 1")
    return rate
