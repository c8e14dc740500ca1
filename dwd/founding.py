"""Make a data folder that `dwd serve` then runs: the first node of a cluster, or one more.

Rules: nothing is served here. What can be refused is refused before anything is made; what is broken off is finished by
the same command again. A folder that holds another volume is left as it is.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

from dwd.adapters.brick_identity import check_unused
from dwd.adapters.certificates import SERVER_NAME
from dwd.adapters.cluster_folder import ClusterFolder
from dwd.adapters.data_folder import DataFolder, read_identity
from dwd.adapters.free_port import own_host
from dwd.adapters.joining import ask_to_join
from dwd.adapters.metadata_search import find_volume
from dwd.adapters.metrics_tls import READER_DAYS, write_reader
from dwd.adapters.volume_making import plan_volume
from dwd.adapters.wall_clock import SystemClock
from dwd.codec.join_token import JoinToken, decode_token
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import BrickPlace, VolumeIdentity, written_path
from dwd.config import ServeOptions, keep_choices
from dwd.model.cluster import Address, Labels, check_node_name, parse_address
from dwd.model.errors import BadConfig, NothingToDo, VolumeMismatch
from dwd.model.ids import BrickId, brick_range
from dwd.model.shown import shown_name
from dwd.model.tiers import Policy
from dwd.wire.peer_messages import JoinAccepted, JoinRequest
from dwd.wire.reports_cluster import InitReport, JoinReport
from dwd.wire.verbs_cluster import InitRequest, JoinCommand
from dwd.wire.verbs_metrics import MetricsCertificateReport

_BRICKS: Final = 6  # of a node for which nothing was said, as of a volume


def init(options: ServeOptions, request: InitRequest) -> InitReport:
    """Begin a volume on a node that listens; the first `dwd serve` makes the rest of it.

    Raises:
        Refusal, Fault: it cannot be; nothing that was there has changed.
    """
    settings = _settings(request, witness=False)
    data = options.data
    found = find_volume(data, options.brick_paths)
    if found is not None and (found.identity.made or found.held is None):
        raise VolumeMismatch(
            f"data folder {data} holds volume {found.identity.volume.hex()} already: name an empty one, or make that "
            "volume the first of a cluster with `dwd token create`"
        )
    identity = _planned(options) if found is None else found.identity
    with _owned(data) as folder:
        keep_choices(options)
        folder.put_identity(identity)
        cluster = ClusterFolder(data)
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
        protection=identity.protection.name,
    )


def _planned(options: ServeOptions) -> VolumeIdentity:
    policy: Policy = options.policy
    tier = None if options.tier is None else policy.protection
    return plan_volume(options.data, options.bricks, options.brick_paths, options.protection, tier)


def join(data: Path, bricks: Sequence[Path], request: JoinCommand) -> JoinReport:
    """Ask a cluster for membership; the first `dwd serve` makes what a node of it has.

    Raises:
        BadToken, NameTaken, BadConfig, VolumeMismatch: it may not join, or not with this folder.
        NothingToDo: it is a node of that cluster already.
        NotTrusted: who answers is not the cluster that made the token.
        Unreachable: nobody answers at the token's addresses.
    """
    token = decode_token(request.token)
    if request.witness and bricks:
        raise BadConfig("a witness has no bricks: leave out --brick, or --witness")
    settings = _settings(request, witness=request.witness)
    cluster = ClusterFolder(data)
    _check_held(data, read_identity(data) if data.is_dir() else None, token, joined=cluster.exists)
    for path in bricks:
        check_unused(path)
    written = () if request.witness else _written(bricks)
    with _owned(data) as folder:
        accepted = _ask(cluster, token, settings)
        keep_choices(_chosen(data, accepted))
        identity = _joined(accepted, written)
        folder.put_identity(identity)
        cluster.adopt(accepted, settings)
    return JoinReport(
        data=_shown(data),
        volume=identity.volume.hex(),
        id=identity.node,
        name=settings.name,
        address=settings.address,
        bricks=_shown_bricks(data, identity),
    )


def certify_reader(data: Path, folder: Path) -> MetricsCertificateReport:
    """Write what whoever reads the figures of a cluster's nodes must show.

    Raises:
        BadConfig: the data folder is no node of a cluster that could.
        CorruptIdentity, StoreFailed: a file cannot be read or written.
    """
    identity = read_identity(data) if data.is_dir() else None
    if identity is None:
        raise BadConfig(f"data folder {data} holds no volume: name that of a node")
    files = write_reader(data, identity.volume, SystemClock(), folder)
    return MetricsCertificateReport(files=tuple(map(_shown, files)), server_name=SERVER_NAME, days=READER_DAYS)


def _check_held(data: Path, held: VolumeIdentity | None, token: JoinToken, *, joined: bool) -> None:
    """Whether a folder may become, or go on becoming, a node of the token's cluster."""
    if held is None:
        return
    if held.volume != token.volume:
        raise VolumeMismatch(
            f"data folder {data} holds volume {held.volume.hex()}, and the token is of volume {token.volume.hex()}: "
            "name an empty folder; what this one holds stays as it is"
        )
    if held.made or joined:
        raise NothingToDo(f"data folder {data} is node {held.node} of this cluster already: `dwd serve` runs it")


def _ask(cluster: ClusterFolder, token: JoinToken, settings: NodeSettings) -> JoinAccepted:
    place = (settings.name, settings.address, settings.region, settings.zone, settings.rack)
    return ask_to_join(token, JoinRequest(token.secret, cluster.joining_request(), *place, settings.witness))


def _chosen(data: Path, accepted: JoinAccepted) -> ServeOptions:
    """Each node places what it writes, so all must know what is to be survived."""
    said = accepted.choices
    options = ServeOptions(data, tier=said.tier, availability=said.availability, failure_domain=said.failure_domain)
    return attrs.evolve(options, protection=accepted.protection.name) if options.unmet(accepted.protection) else options


def _joined(accepted: JoinAccepted, written: Sequence[str]) -> VolumeIdentity:
    """What the folder is once it is made."""
    places = tuple(
        BrickPlace(BrickId(number), path) for number, path in zip(brick_range(accepted.node), written, strict=False)
    )
    return VolumeIdentity(accepted.volume, accepted.node, accepted.created, accepted.protection, places, made=False)


def _written(bricks: Sequence[Path]) -> Sequence[str]:
    written = [written_path(str(path)) for path in bricks] or [f"bricks/{number}" for number in range(_BRICKS)]
    if len(set(written)) != len(written):
        raise BadConfig("a brick is named twice")
    return written


@contextmanager
def _owned(data: Path) -> Iterator[DataFolder]:
    folder = DataFolder.open(data)
    try:
        yield folder
    finally:
        folder.close()


def _settings(request: InitRequest | JoinCommand, *, witness: bool) -> NodeSettings:
    """What was said of the node, checked."""
    check_node_name(request.name)
    Labels(request.region, request.zone, request.rack).domain(request.name)
    listen = parse_address(request.listen)
    place = (listen.text, _address(listen, request.address).text, request.region, request.zone, request.rack)
    return NodeSettings(request.name, *place, witness=witness)


def _address(listen: Address, said: str) -> Address:
    """Where the others find who listens there."""
    address = parse_address(said) if said else listen
    if not address.is_anywhere:
        return address
    if said:
        raise BadConfig(f"address {said!r}: other nodes must be able to dial it; name this machine's own address")
    return attrs.evolve(listen, host=own_host())


def _shown(path: Path) -> str:
    return shown_name(os.fsencode(path))


def _shown_bricks(data: Path, identity: VolumeIdentity) -> tuple[str, ...]:
    return tuple(_shown(data / place.path) for place in identity.bricks)
