"""`dwd init` and `dwd join`: prepare a data directory for the first or an additional cluster node.

Neither command starts the daemon; `dwd serve` does. Requests are validated before anything is created, and an
interrupted command is completed by running it again. A directory that contains another volume is left untouched.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.join_token import JoinToken, decode_token
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import BrickLocation, VolumeIdentity, written_path
from dwd.codec.wrapped_key import key_id
from dwd.daemon.config import ServeOptions, keep_choices, read_config
from dwd.daemon.create_volume import plan_for
from dwd.daemon.fips_check import check_fips
from dwd.daemon.unlocking import check_compression, check_location, unlock
from dwd.model.buckets import BUCKET_MODE, split_bricks
from dwd.model.cluster import Address, Labels, check_node_name, parse_address
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadConfig, DwError, NothingToDo, VolumeMismatch
from dwd.model.escaping import shown_name
from dwd.model.ids import BrickId, VolumeId, brick_range
from dwd.storage.bricks.io.bucket_identity import examine_prefix
from dwd.storage.bricks.io.identity import check_unused
from dwd.storage.metastore.discovery import find_volume
from dwd.system.host.data_dir import DataDirectory, read_identity
from dwd.system.host.key_source import remember, source_of
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.free_port import own_host
from dwd.system.net.join_client import request_join
from dwd.system.pki.certificates import SERVER_NAME
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.system.pki.metrics_tls import READER_DAYS, write_reader
from dwd.wire.admin.cluster import InitReport, InitRequest, JoinReport, NodeJoinRequest
from dwd.wire.admin.metrics import MetricsCertificateReport
from dwd.wire.peer_messages import BucketJoinAccepted, EncodedJoinAccepted, JoinAccepted, JoinRequest, KeyedJoinRequest

_BRICKS: Final = 6  # default brick count of a node, the same as for a new volume


def init(options: ServeOptions, request: InitRequest) -> InitReport:
    """Initialize a volume on a node that listens for peers. The first `dwd serve` completes it.

    Raises:
        Refusal, Fault: initialization failed; existing data is unchanged.
    """
    check_fips(options)
    settings = _settings(request, witness=False)
    data = options.data
    found = find_volume(data, options.brick_paths)
    if found is not None and (found.identity.made or found.held is None):
        raise VolumeMismatch(
            f"data directory {data} already contains volume {found.identity.volume.hex()}; use an empty "
            "directory, or run `dwd token create` to make that volume the first node of a cluster"
        )
    identity = plan_for(options) if found is None else found.identity
    source = options.key if found is None else unlock(data, options.key, identity)
    check_compression(identity, options)
    with _open_data_directory(data) as data_dir:
        keep_choices(options)
        remember(data, source)
        data_dir.put_identity(identity)
        cluster = ClusterDirectory(data)
        if cluster.exists:
            cluster.put_settings(settings)
        else:
            cluster.begin(identity.volume, identity.node, settings, SystemClock())
    return InitReport(
        data=_shown(data),
        volume=identity.volume.hex(),
        name=settings.name,
        address=settings.address,
        bricks=_shown_bricks(data, identity),
        protection=BUCKET_MODE if identity.bucket else identity.protection.name,
    )


def join(data: Path, bricks: Sequence[Path], request: NodeJoinRequest) -> JoinReport:
    """Request membership in a cluster. The first `dwd serve` creates the node's storage.

    Raises:
        BadToken, NameTaken, BadConfig, VolumeMismatch: the node cannot join, or cannot use this directory.
        ProtocolMismatch: this release does not support the cluster version.
        NothingToDo: the node is already a member of that cluster.
        NotTrusted: the responding peer is not part of the cluster that issued the token.
        Unreachable: none of the token's addresses responds.
    """
    check_fips(ServeOptions(data, key=source_of(request), require_fips=read_config(data).require_fips))
    token = decode_token(request.token)
    if request.witness and bricks:
        raise BadConfig("a witness has no bricks; omit either --brick or --witness")
    settings = _settings(request, witness=request.witness)
    cluster = ClusterDirectory(data)
    _check_existing_volume(data, read_identity(data) if data.is_dir() else None, token, joined=cluster.exists)
    _, url = split_bricks(request.brick)
    if url is not None:
        _check_bucket(url, token.volume)
        bricks = ()
    for path in bricks:
        check_unused(path)
    brick_paths = () if request.witness else _brick_paths(bricks)
    if (source := source_of(request)) is not None:
        check_location(source, [data, *bricks])
    root_id = None if source is None else key_id(source.read())
    with _open_data_directory(data) as data_dir:
        accepted = _request_join(cluster, token, settings, root_id)
        bucket = (accepted.bucket or None) if isinstance(accepted, BucketJoinAccepted) else None
        if url not in {None, bucket}:
            raise BadConfig(f"the volume does not use {url}; run this command again without --brick")
        if bucket and isinstance(accepted, BucketJoinAccepted):
            _check_bucket(accepted.bucket, token.volume)
            if url or (accepted.in_service and not bricks):
                brick_paths = ()
        keep_choices(_placement_options(data, accepted))
        remember(data, source)
        identity = _joined_identity(accepted, brick_paths)
        data_dir.put_identity(identity)
        cluster.adopt(accepted, settings)
    return JoinReport(
        data=_shown(data),
        volume=identity.volume.hex(),
        id=identity.node,
        name=settings.name,
        address=settings.address,
        bricks=(*_shown_bricks(data, identity), *filter(None, [bucket])),
    )


def _check_bucket(url: str, volume: VolumeId) -> None:
    """Check that this machine reaches the volume's bucket. Raises BadConfig, VolumeMismatch."""
    remedy = "set AWS_ENDPOINT_URL and the AWS credentials as on the other nodes, and run this command again"
    try:
        found = examine_prefix(url)
    except DwError as error:
        raise BadConfig(f"every node must reach the bucket {url}, but this one cannot ({error}); {remedy}") from error
    if found is None or found.volume != volume:
        raise VolumeMismatch(f"{url} does not hold volume {volume.hex()}; check the URL, or {remedy}")


def certify_reader(data: Path, directory: Path) -> MetricsCertificateReport:
    """Write the client certificate that a metrics scraper must present to the cluster's nodes.

    Raises:
        BadConfig: the data directory is not a cluster node that can issue certificates.
        CorruptIdentity, StoreFailed: a file cannot be read or written.
    """
    identity = read_identity(data) if data.is_dir() else None
    if identity is None:
        raise BadConfig(f"data directory {data} contains no volume; specify the data directory of a cluster node")
    files = write_reader(data, identity.volume, SystemClock(), directory)
    return MetricsCertificateReport(files=tuple(map(_shown, files)), server_name=SERVER_NAME, days=READER_DAYS)


def _check_existing_volume(data: Path, existing: VolumeIdentity | None, token: JoinToken, *, joined: bool) -> None:
    """Check that a directory can start or resume joining the token's cluster."""
    if existing is None:
        return
    if existing.volume != token.volume:
        raise VolumeMismatch(
            f"data directory {data} contains volume {existing.volume.hex()}, but the token is for volume "
            f"{token.volume.hex()}; use an empty directory (this one was not modified)"
        )
    if existing.made or joined:
        raise NothingToDo(
            f"data directory {data} is already node {existing.node} of this cluster; start it with `dwd serve`"
        )


def _request_join(
    cluster: ClusterDirectory, token: JoinToken, settings: NodeSettings, root_id: str | None
) -> JoinAccepted:
    location = (settings.name, settings.address, settings.region, settings.zone, settings.rack)
    fields = (token.secret, cluster.joining_request(), *location, settings.witness, NEWEST)
    return request_join(token, JoinRequest(*fields) if root_id is None else KeyedJoinRequest(*fields, root_id))


def _placement_options(data: Path, accepted: JoinAccepted) -> ServeOptions:
    """Return the cluster's placement settings. Every node needs them, since each places its own writes."""
    choices = accepted.choices
    options = ServeOptions(
        data, tier=choices.tier, availability=choices.availability, failure_domain=choices.failure_domain
    )
    return attrs.evolve(options, protection=accepted.protection.name) if options.unmet(accepted.protection) else options


def _joined_identity(accepted: JoinAccepted, brick_paths: Sequence[str | None]) -> VolumeIdentity:
    """Return the identity of the newly joined node."""
    locations = tuple(
        BrickLocation(BrickId(number), path or f"bricks/{number}")
        for number, path in zip(brick_range(accepted.node), brick_paths, strict=False)
    )
    return VolumeIdentity(
        accepted.volume,
        accepted.node,
        accepted.created,
        accepted.protection,
        locations,
        made=False,
        version=accepted.version,
        key=accepted.key if isinstance(accepted, EncodedJoinAccepted) else None,
        compresses=isinstance(accepted, EncodedJoinAccepted) and accepted.compresses,
    )


def _brick_paths(bricks: Sequence[Path]) -> Sequence[str | None]:
    """Return each brick's path, or None for a default brick, which is named after its id once that is known."""
    brick_paths = [written_path(str(path)) for path in bricks]
    if len(set(brick_paths)) != len(brick_paths):
        raise BadConfig("the same brick is listed more than once")
    return brick_paths or (None,) * _BRICKS


@contextmanager
def _open_data_directory(data: Path) -> Iterator[DataDirectory]:
    data_dir = DataDirectory.open(data)
    try:
        yield data_dir
    finally:
        data_dir.close()


def _settings(request: InitRequest | NodeJoinRequest, *, witness: bool) -> NodeSettings:
    """Validate the request and return the node's settings."""
    check_node_name(request.name)
    Labels(request.region, request.zone, request.rack).domain(request.name)
    listen = parse_address(request.listen)
    location = (listen.text, _address(listen, request.address).text, request.region, request.zone, request.rack)
    return NodeSettings(request.name, *location, witness=witness)


def _address(listen: Address, advertised: str) -> Address:
    """Return the address to advertise to peers for a listen address."""
    address = parse_address(advertised) if advertised else listen
    if not address.is_anywhere:
        return address
    if advertised:
        raise BadConfig(
            f"address {advertised!r} is a wildcard that other nodes cannot connect to; specify this machine's own "
            "address"
        )
    return attrs.evolve(listen, host=own_host())


def _shown(path: Path) -> str:
    return shown_name(os.fsencode(path))


def _shown_bricks(data: Path, identity: VolumeIdentity) -> tuple[str, ...]:
    return (
        (identity.bucket,) if identity.bucket else tuple(_shown(data / location.path) for location in identity.bricks)
    )
