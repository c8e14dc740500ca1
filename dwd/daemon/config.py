"""Daemon configuration, merged into one immutable value.

The command line overrides DATA/dwd.toml, which overrides the defaults. All values are validated here. An unknown key is
rejected with an error that names the key and the file.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias, TypeVar

import attrs
import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.user_text import abridged, decode_toml
from dwd.model.buckets import BUCKET_SCRUB_DAYS, split_bricks
from dwd.model.cluster import EVERYWHERE, Area, parse_address, parse_area
from dwd.model.database_url import database_url, shown_database
from dwd.model.errors import BadConfig, Refusal
from dwd.model.escaping import shown_name
from dwd.model.limits import BRICKS_MADE_MAX, SHARDS_MAX
from dwd.model.protection import Protection, parse_protection
from dwd.model.proxies import TrustedProxies
from dwd.model.quantities import Unit, parse_number, parse_whole_number
from dwd.model.region import LagTarget
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.model.suggestions import suggestion
from dwd.model.tiers import Availability, PlacementSettings, Policy, Tier, choose_policy, parse_availability, parse_tier
from dwd.model.topology import Level
from dwd.model.units import MIB
from dwd.model.validation import check_host_path
from dwd.system.host.durable_files import replace_file
from dwd.system.host.key_source import KeySource
from dwd.system.host.user_files import expand_tilde, read_user_text
from dwd.wire.messages import TracingPolicy
from dwd.wire.otlp import parse_endpoint

CONFIG_NAME: Final = "dwd.toml"
CONFIG_BYTES_MAX: Final = 1 << 20  # larger files are rejected
SNAPSHOT_SETTING_MAX: Final = 1_000_000_000
HOUR_S: Final = 3600.0
NOWHERE: Final = "off"
LogFormatName: TypeAlias = Literal["console", "json"]
_CHECKPOINT_S: Final = 600
_CHECKPOINT_S_MAX: Final = 30 * 86_400
_CACHE_MIB: Final = 1024
_MEASURE_S: Final = 5.0
METRICS_INTERVAL_S: Final = (0.5, 3600.0)
_TRACE_SLOW_MS: Final = 1000.0
TRACE_SLOW_MS: Final = (1.0, 3_600_000.0)
_LAG_S_MAX: Final = 7 * 24 * HOUR_S
_QUANTITIES: Final[dict[str, tuple[Callable[[str, Unit], float], Unit]]] = {
    "scrub_days": (parse_whole_number, Unit.DAYS),
    "snapshot_mib": (parse_whole_number, Unit.MEBIBYTES),
    "cache_mib": (parse_whole_number, Unit.MEBIBYTES),
    "snapshot_hours": (parse_whole_number, Unit.HOURS),
    "checkpoint_interval_s": (parse_whole_number, Unit.SECONDS),
    "metrics_interval_s": (parse_number, Unit.SECONDS),
    "trace_slow_ms": (parse_number, Unit.MILLISECONDS),
    "region_lag_target_s": (parse_number, Unit.SECONDS),
    "region_stale_reads_s": (parse_number, Unit.SECONDS),
}


@attrs.frozen
class ServeOptions:
    """The daemon's startup options. None means the volume's existing value, or the default for a new volume."""

    data: Path
    bricks: int | None = None  # number of brick directories in the data directory
    brick_paths: tuple[Path, ...] = ()  # or explicit brick directories
    bucket: str | None = attrs.field(default=None, kw_only=True)  # or the URL of a bucket brick
    metadata: str | None = attrs.field(default=None, kw_only=True, repr=False)  # a database URL; may have a password
    key: KeySource | None = attrs.field(default=None, kw_only=True)  # of the root key; None: the remembered one
    compresses: bool | None = attrs.field(default=None, kw_only=True)
    protection: str | None = None
    metadata_mirrors: int | None = None  # number of mirrors, even if they share a device
    tier: Tier | None = None  # supplies defaults for unset options
    availability: Availability | None = None
    failure_domain: Level | None = None
    scrub_days: int | None = None
    snapshot_entries: int | None = None  # in a cluster: snapshot thresholds, which keep the log short
    snapshot_mib: int | None = None
    snapshot_hours: int | None = None
    cache_mib: int | None = None  # size of the disk cache for a bucket; 0 disables it
    lead_in: Area = EVERYWHERE  # in a cluster: preferred location of the leader
    existing: bool = False  # never create a volume; fail unless one exists or can be restored
    strict: bool = True  # bricks or protection were given for this start, so an existing volume must match
    admin_group: str | None = None  # group with read-only access to the admin socket
    metrics_listen: str | None = None  # HOST:PORT or NOWHERE; None selects a loopback port
    metrics_token_file: Path | None = None  # token that clients must present when not on loopback
    metrics_tls: bool = False  # or require a client certificate from the cluster CA
    trusted_proxy: str | None = attrs.field(default=None, kw_only=True)  # addresses and networks, with commas
    metrics_interval_s: float | None = None  # how often mounts report their metrics
    log_format: LogFormatName | None = None
    trace_endpoint: str | None = None  # where spans are exported; None disables tracing
    trace_rate: float | None = None  # fraction of operations sampled
    trace_slow_ms: float | None = None  # operations this slow are always traced
    region_lag_target_s: float | None = None  # target for replicating every change to remote regions
    region_lag_bounded: bool = False  # block changes while the lag target is missed
    region_stale_reads_s: float | None = None  # refuse reads if the last update from the primary region is older
    checkpoint_interval_s: int | None = None  # between metadata checkpoints on the bricks; 0 disables them
    require_fips: bool = False  # refuse to start unless the cryptographic libraries are in FIPS mode
    listen: str | None = None  # with PostgreSQL: HOST:PORT for other hosts, or NOWHERE
    advertise: str | None = None  # the address that they are told, if it differs

    def settings(self) -> dict[str, str]:
        """Return the explicitly set options as strings."""
        texts = {
            "bricks": None if self.bricks is None else str(self.bricks),
            "brick_paths": ", ".join(shown_name(os.fsencode(path)) for path in self.brick_paths) or self.bucket,
            "metadata": self.metadata and shown_database(self.metadata),
            "protection": self.protection,
            "metadata_mirrors": None if self.metadata_mirrors is None else str(self.metadata_mirrors),
            "tier": self.tier,
            "availability": self.availability,
            "failure_domain": self.failure_domain,
            "scrub_days": None if self.scrub_days is None else str(self.scrub_days),
            "snapshot_entries": None if self.snapshot_entries is None else str(self.snapshot_entries),
            "snapshot_mib": None if self.snapshot_mib is None else str(self.snapshot_mib),
            "snapshot_hours": None if self.snapshot_hours is None else str(self.snapshot_hours),
            "checkpoint_interval_s": None if self.checkpoint_interval_s is None else str(self.checkpoint_interval_s),
            "cache_mib": None if self.cache_mib is None else str(self.cache_mib),
            "lead_in": "/".join(self.lead_in.labels) or None,
            "listen": self.listen,
            "advertise": self.advertise,
            "admin_group": self.admin_group,
            "metrics_listen": self.metrics_listen,
            "metrics_token_file": None if self.metrics_token_file is None else str(self.metrics_token_file),
            "metrics_tls": "true" if self.metrics_tls else None,
            "require_fips": "true" if self.require_fips else None,
            "trusted_proxy": self.trusted_proxy,
            "log_format": self.log_format,
            "trace_endpoint": self.trace_endpoint,
            "trace_rate": None if self.trace_rate is None else f"{self.trace_rate:g}",
            "trace_slow_ms": None if self.trace_slow_ms is None else f"{self.trace_slow_ms:g}",
            "region_lag_target_s": None if self.region_lag_target_s is None else f"{self.region_lag_target_s:g}",
            "region_lag_bounded": "true" if self.region_lag_bounded else None,
            "region_stale_reads_s": None if self.region_stale_reads_s is None else f"{self.region_stale_reads_s:g}",
            "metrics_interval_s": None if self.metrics_interval_s is None else f"{self.metrics_interval_s:g}",
        }
        return {name: text for name, text in texts.items() if text is not None}

    @property
    def snapshot_policy(self) -> SnapshotPolicy:
        """The policy for taking metadata snapshots. Raises BadConfig."""
        default = SnapshotPolicy()
        entries, mib, hours = self.snapshot_entries, self.snapshot_mib, self.snapshot_hours
        for name, value in (("snapshot_entries", entries), ("snapshot_mib", mib), ("snapshot_hours", hours)):
            if value is not None and not 1 <= value <= SNAPSHOT_SETTING_MAX:
                raise BadConfig(f"{name} = {value}: must be between 1 and {SNAPSHOT_SETTING_MAX}")
        return SnapshotPolicy(
            default.entries if entries is None else entries,
            default.bytes if mib is None else mib * MIB,
            default.age_s if hours is None else hours * HOUR_S,
        )

    @property
    def checkpoint_s(self) -> int:
        """The interval in seconds between metadata checkpoints, or 0 if they are disabled."""
        return _CHECKPOINT_S if self.checkpoint_interval_s is None else self.checkpoint_interval_s

    @property
    def cache_bytes(self) -> int:
        """The size limit of the disk cache for a bucket."""
        return (_CACHE_MIB if self.cache_mib is None else self.cache_mib) << 20

    @property
    def bucket_scrub_days(self) -> int:
        """The scrub period of a volume that has a bucket."""
        return BUCKET_SCRUB_DAYS if self.scrub_days is None and self.tier is None else self.policy.scrub_days

    @property
    def measure_s(self) -> float:
        """The interval in seconds at which mounts report their metrics."""
        return _MEASURE_S if self.metrics_interval_s is None else self.metrics_interval_s

    @property
    def proxies(self) -> TrustedProxies:
        """The reverse proxies in front of the metrics and the web UI. Raises BadConfig."""
        return TrustedProxies.of([self.trusted_proxy] if self.trusted_proxy else [])

    @property
    def lag_target(self) -> LagTarget:
        """The replication lag target for remote regions."""
        return LagTarget(
            self.region_lag_target_s or LagTarget().seconds, self.region_lag_bounded, self.region_stale_reads_s
        )

    @property
    def tracing(self) -> TracingPolicy | None:
        """The tracing settings, or None if no endpoint is configured."""
        if self.trace_endpoint is None:
            return None
        slow_ms = _TRACE_SLOW_MS if self.trace_slow_ms is None else self.trace_slow_ms
        return TracingPolicy(self.trace_rate or 0.0, slow_ms / 1000)

    @property
    def policy(self) -> Policy:
        """The effective policy: explicit settings, with tier defaults for the rest. Raises BadConfig."""
        return choose_policy(
            self.tier or Tier.INDIVIDUAL,
            self.availability,
            protection=None if self.protection is None else parse_protection(self.protection),
            level=self.failure_domain,
            scrub_days=self.scrub_days,
            metadata_mirrors=self.metadata_mirrors or None,
        )

    @property
    def cluster_level(self) -> Level:
        """The failure domain level in a cluster: at least NODE, unless BRICK was configured explicitly."""
        level = self.policy.level
        return Level.NODE if level is Level.BRICK and self.failure_domain is None else level

    @property
    def choices(self) -> PlacementSettings:
        """The settings that a joining node inherits."""
        return PlacementSettings(self.tier, self.availability, self.failure_domain)

    def unmet(self, created_with: Protection) -> str:
        """Return a warning if the configured protection or tier differs from the volume's, otherwise ""."""
        wanted = self.policy.protection
        if wanted == created_with or (self.protection is None and self.tier is None):
            return ""
        source = "the configuration" if self.protection is not None else f"tier {self.tier}"
        return (
            f"{source} specifies {wanted.name}, but the volume was created with {created_with.name} and keeps it: run "
            "`dwd "
            f'protect / {wanted.name}` to convert its files, or set protection = "{created_with.name}" in '
            f"{CONFIG_NAME} "
            "to silence this warning"
        )


class ConfigFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The schema of DATA/dwd.toml. Paths are relative to the data directory."""

    bricks: int | None = None
    brick_paths: tuple[str, ...] = ()
    metadata: str | None = None
    listen: str | None = None
    advertise: str | None = None
    protection: str | None = None
    metadata_mirrors: int | None = None
    tier: str | None = None
    availability: str | None = None
    failure_domain: Level | None = None
    scrub_days: int | None = None
    snapshot_entries: int | None = None
    snapshot_mib: int | None = None
    snapshot_hours: int | None = None
    checkpoint_interval_s: Annotated[int, msgspec.Meta(ge=0, le=_CHECKPOINT_S_MAX)] | None = None
    cache_mib: Annotated[int, msgspec.Meta(ge=0, le=SNAPSHOT_SETTING_MAX)] | None = None
    lead_in: str | None = None
    admin_group: str | None = None
    metrics_listen: str | None = None
    metrics_token_file: str | None = None
    metrics_tls: bool = False
    trusted_proxy: str | None = None
    metrics_interval_s: float | None = None
    log_format: LogFormatName | None = None
    trace_endpoint: str | None = None
    trace_rate: float | None = None
    trace_slow_ms: float | None = None
    region_lag_target_s: Annotated[float, msgspec.Meta(ge=1, le=_LAG_S_MAX)] | None = None
    region_lag_bounded: bool = False
    region_stale_reads_s: Annotated[float, msgspec.Meta(ge=1, le=_LAG_S_MAX)] | None = None
    require_fips: bool = False


def read_config(data: Path) -> ConfigFile:
    """Read a data directory's configuration file. A missing file is treated as empty.

    Raises:
        BadConfig: the file cannot be read, or contains an invalid key or value.
    """
    path = data / CONFIG_NAME
    text = _text_of(path)
    try:
        table = decode_toml(text)
        return msgspec.convert({key: _setting(key, value) for key, value in table.items()}, ConfigFile)
    except (BadConfig, *UNDECODABLE) as error:
        raise BadConfig(f"{path}: {abridged(error)}") from error


def _text_of(path: Path) -> str:
    try:
        return read_user_text(path, CONFIG_BYTES_MAX)
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except OSError as error:
        raise BadConfig(f"{path}: cannot be read: {error.strerror}") from error


def _setting(key: str, value: object) -> object:
    """Check a key, and convert a string such as "10m" to the unit that the key names. Raises BadConfig."""
    if key not in ConfigFile.__struct_fields__:
        raise BadConfig(f"unknown field `{key}`{suggestion(key, ConfigFile.__struct_fields__)}")
    if key not in _QUANTITIES or not isinstance(value, str):
        return value
    parse, unit = _QUANTITIES[key]
    try:
        return parse(value, unit)
    except Refusal as error:
        raise BadConfig(f"{key}: {error}") from error


def keep_choices(options: ServeOptions) -> None:
    """Save the options chosen for a new volume or node to its configuration file, for later starts.

    Raises:
        BadConfig: the file cannot be read or written.
    """
    path, file = options.data / CONFIG_NAME, read_config(options.data)
    protection = None if options.tier is None or options.protection is None else options.policy.protection.name
    chosen = {
        "tier": options.tier,
        "availability": options.availability,
        "failure_domain": options.failure_domain,
        "protection": protection,
    }
    lines = "".join(f'{key} = "{value}"\n' for key, value in chosen.items() if value and getattr(file, key) is None)
    if not lines:
        return
    try:
        replace_file(path, (lines + _text_of(path)).encode("utf-8", "surrogateescape"))
    except OSError as error:
        raise BadConfig(f"{path}: cannot save the tier and availability: {error.strerror}") from error


def with_config(given: ServeOptions) -> ServeOptions:
    """Fill in unset options from the configuration file and validate the result.

    Raises:
        BadConfig: a setting is invalid; the message names the setting and its source.
    """
    data = given.data.absolute()
    path = data / CONFIG_NAME
    file = read_config(data)
    check_settings(str(path), file.bricks, bool(file.brick_paths), file.protection)
    check_mirrors(str(path), file.metadata_mirrors)
    check_settings("command line", given.bricks, bool(given.brick_paths or given.bucket), given.protection)
    check_mirrors("command line", given.metadata_mirrors)
    file_directories, file_bucket = split_bricks(file.brick_paths)
    file_bricks = [_resolve_path(data, "brick_paths", text) for text in file_directories]
    token_file = file.metrics_token_file
    bricks_given = given.bricks is not None or bool(given.brick_paths or given.bucket)
    options = ServeOptions(
        data=data,
        bricks=given.bricks if bricks_given else file.bricks,
        brick_paths=tuple(brick.absolute() for brick in (given.brick_paths if bricks_given else file_bricks)),
        bucket=given.bucket if bricks_given else file_bucket,
        metadata=given.metadata or _read(path, database_url, file.metadata),
        key=given.key,
        compresses=given.compresses,
        protection=given.protection or file.protection,
        existing=given.existing,
        strict=bricks_given or given.protection is not None,
        metadata_mirrors=file.metadata_mirrors if given.metadata_mirrors is None else given.metadata_mirrors,
        tier=given.tier or _read(path, parse_tier, file.tier),
        availability=given.availability or _read(path, parse_availability, file.availability),
        failure_domain=given.failure_domain or file.failure_domain,
        scrub_days=file.scrub_days if given.scrub_days is None else given.scrub_days,
        snapshot_entries=file.snapshot_entries,
        snapshot_mib=file.snapshot_mib,
        snapshot_hours=file.snapshot_hours,
        checkpoint_interval_s=file.checkpoint_interval_s,
        cache_mib=file.cache_mib,
        lead_in=_read(path, parse_area, file.lead_in) or EVERYWHERE,
        admin_group=given.admin_group or file.admin_group,
        metrics_listen=given.metrics_listen or file.metrics_listen,
        metrics_token_file=None if token_file is None else _resolve_path(data, "metrics_token_file", token_file),
        metrics_tls=file.metrics_tls,
        trusted_proxy=given.trusted_proxy or file.trusted_proxy,
        metrics_interval_s=file.metrics_interval_s,
        log_format=given.log_format or file.log_format,
        trace_endpoint=file.trace_endpoint,
        trace_rate=file.trace_rate,
        trace_slow_ms=file.trace_slow_ms,
        region_lag_target_s=file.region_lag_target_s,
        region_lag_bounded=file.region_lag_bounded,
        region_stale_reads_s=file.region_stale_reads_s,
        require_fips=given.require_fips or file.require_fips,
        listen=file.listen,
        advertise=file.advertise,
    )
    for address in (None if file.listen == NOWHERE else file.listen, file.advertise):
        _read(path, parse_address, address)
    _check_policy(path, options)
    _check_metrics(path, options)
    _check_tracing(path, options)
    return options


_Parsed = TypeVar("_Parsed")


def _read(path: Path, parse: Callable[[str], _Parsed], text: str | None) -> _Parsed | None:
    try:
        return None if text is None else parse(text)
    except BadConfig as error:
        raise BadConfig(f"{path}: {error}") from error


def _check_policy(path: Path, options: ServeOptions) -> None:
    try:
        _ = options.policy, options.snapshot_policy, options.proxies
    except BadConfig as error:
        raise BadConfig(f"{path} or command line: {error}") from error


def _check_metrics(path: Path, options: ServeOptions) -> None:
    """Validate the metrics settings. Raises BadConfig."""
    low, high = METRICS_INTERVAL_S
    if not low <= options.measure_s <= high:
        raise BadConfig(f"{path}: metrics_interval_s = {options.measure_s:g}: must be between {low:g} and {high:g}")
    listen = options.metrics_listen
    if listen is None or listen == NOWHERE:
        return
    try:
        address = parse_address(listen)
    except BadConfig as error:
        raise BadConfig(
            f"{path} or command line: metrics_listen: {error}; use {NOWHERE!r} to disable metrics"
        ) from error
    if not address.is_loopback and options.metrics_token_file is None and not options.metrics_tls:
        raise BadConfig(
            f"{path}: metrics_listen = {listen} is reachable from other machines; also set metrics_token_file or "
            "metrics_tls = true"
        )


def _check_tracing(path: Path, options: ServeOptions) -> None:
    """Validate the tracing settings. Raises BadConfig."""
    slow_ms_min, slow_ms_max = TRACE_SLOW_MS
    for name, value, low, high in (
        ("trace_rate", options.trace_rate, 0.0, 1.0),
        ("trace_slow_ms", options.trace_slow_ms, slow_ms_min, slow_ms_max),
    ):
        if value is None:
            continue
        if options.trace_endpoint is None:
            raise BadConfig(f"{path}: {name} = {value:g} requires trace_endpoint to be set")
        if not low <= value <= high:
            raise BadConfig(f"{path}: {name} = {value:g}: must be between {low:g} and {high:g}")
    if options.trace_endpoint is not None:
        try:
            parse_endpoint(options.trace_endpoint)
        except BadConfig as error:
            raise BadConfig(f"{path}: trace_endpoint: {error}") from error


def check_settings(where: str, bricks: int | None, has_paths: bool, protection: str | None) -> None:  # noqa: FBT001
    """Validate the brick and protection settings, individually and in combination.

    Raises:
        BadConfig: the settings are invalid.
    """
    if bricks is not None and has_paths:
        raise BadConfig(f"{where}: specify either a brick count or brick paths, not both")
    if bricks is not None and not 1 <= bricks <= BRICKS_MADE_MAX:
        raise BadConfig(f"{where}: bricks = {bricks}: must be between 1 and {BRICKS_MADE_MAX}")
    if protection is not None:
        try:
            parse_protection(protection)
        except BadConfig as error:
            raise BadConfig(f"{where}: {error}") from error


def check_mirrors(where: str, mirrors: int | None) -> None:
    """Validate the number of metadata mirrors. Raises BadConfig."""
    if mirrors is not None and not 0 <= mirrors <= SHARDS_MAX:
        raise BadConfig(f"{where}: metadata mirrors = {mirrors}: must be between 0 and {SHARDS_MAX}")


def _resolve_path(data: Path, key: str, text: str) -> Path:
    """Resolve a path in the configuration file. Raises BadConfig."""
    path = data / expand_tilde(text, data)
    check_host_path(f"{data / CONFIG_NAME}: {key}", os.fsencode(path))
    return path
