"""Preparing a container's data directory for `dwd serve`: its settings, and its place in a cluster."""

import logging
import os
import socket
import time
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.container import enrollment
from dwd.container.commands import Result, run_dwd
from dwd.container.settings import Settings, peer_address
from dwd.daemon.config import CONFIG_NAME, read_config
from dwd.model.errors import BadConfig, BadToken, DwError, Unreachable
from dwd.system.host.data_dir import read_identity
from dwd.system.host.durable_files import file_errors, replace_file
from dwd.system.pki.cluster_dir import ClusterDirectory

_NEW_VOLUME: Final = ("PROTECTION", "TIER", "COMPRESSION")
_SECRET_CHARACTERS_MIN: Final = 32
_FORMATION_S: Final = 600.0  # then the container fails, and its supervisor restarts it
_RETRY_S: Final = 1.0

log = logging.getLogger("dwd.container")


def prepare(data: Path, settings: Settings) -> list[str]:
    """Create or join a volume if necessary, and return the options of `dwd serve`. Raises DwError."""
    _check(settings)
    _store_config(data, settings)
    options = [f"--metrics-listen={settings.metrics_listen}", *settings.options("KEY_FILE")]
    if settings.get("PEERS"):
        _start_enrollment(data, settings)
    identity = read_identity(data)
    if identity is not None and (identity.made or ClusterDirectory(data).exists):
        return options
    if settings.get("METADATA") or not settings.get("ADDRESS"):
        return [*options, *settings.brick_options, *settings.options(*_NEW_VOLUME)]
    with file_errors(data.parent):
        result = _become_node(data, settings)
    if result.code:
        raise BadConfig(result.message)
    return options


def _check(settings: Settings) -> None:
    for name in filter(settings.get, ("PEERS", "JOIN_TOKEN")):
        if settings.get("METADATA"):
            raise BadConfig(f"hosts with DWFS_METADATA find each other through the database; unset DWFS_{name}")
        if not settings.get("ADDRESS"):
            raise BadConfig(f"DWFS_{name} needs DWFS_ADDRESS, the address at which the other nodes reach this one")
    if settings.get("PEERS") and len(settings.get("CLUSTER_SECRET")) < _SECRET_CHARACTERS_MIN:
        raise BadConfig(f"DWFS_PEERS needs a DWFS_CLUSTER_SECRET of at least {_SECRET_CHARACTERS_MIN} characters")


def _store_config(data: Path, settings: Settings) -> None:
    """Update dwd.toml, unless the result is invalid: a mistyped key would outlast its variable."""
    path = data / CONFIG_NAME
    with file_errors(data):
        data.mkdir(0o700, parents=True, exist_ok=True)
        stored = path.read_bytes() if path.exists() else b""
        if (merged := os.fsencode(settings.merged_config(os.fsdecode(stored)))) != stored:
            replace_file(path, merged)
            try:
                read_config(data)
            except DwError:
                replace_file(path, stored)
                raise


def _become_node(data: Path, settings: Settings) -> Result:
    options = (
        f"--name={settings.get('NODE_NAME') or socket.gethostname()}",
        *(f"--listen={settings.listen.text}", f"--address={settings.address.text}"),
        *(*settings.brick_options, *settings.options("ZONE", "RACK", "KEY_FILE")),
    )
    saved = data.with_name(f"{data.name}.join-token")  # an interrupted join must be repeated with the same token
    token = settings.get("JOIN_TOKEN") or (saved.read_text("ascii") if saved.exists() else _find_cluster(settings))
    if not token:
        return run_dwd("init", *options, *settings.options(*_NEW_VOLUME))
    replace_file(saved, token.encode())
    result = run_dwd("join", *options, f"--token={token}")
    if result.code in {"", BadToken.code}:
        saved.unlink()
    return result


def _find_cluster(settings: Settings) -> str:
    """Return a join token, or an empty string if this node is to create the volume. Raises Unreachable."""
    peers = [peer_address(text) for text in settings.items("PEERS")] or [settings.address]
    deadline, logged = time.monotonic() + _FORMATION_S, ""
    while time.monotonic() < deadline:
        obstacles = []
        for peer in peers:
            try:
                if peer != settings.address and (
                    token := enrollment.request_token(peer, settings.get("CLUSTER_SECRET"))
                ):
                    return token
            except Unreachable as error:
                obstacles.append(str(error))
        if peers[0] == settings.address and not obstacles:
            return ""
        if (cause := "; ".join(obstacles) or f"the node whose DWFS_ADDRESS is {peers[0].text} has no volume") != logged:
            log.warning("waiting for the cluster: %s", logged := cause)
        time.sleep(_RETRY_S)
    raise Unreachable(f"no cluster has formed: {logged}")


def _issue(data: Path) -> str:
    if read_identity(data) is None and not ClusterDirectory(data).exists:
        return ""
    result = run_dwd("token", "create", "--expires=10m")
    if result.code:
        raise Unreachable(result.message)
    return str(result.report["token"])


def _start_enrollment(data: Path, settings: Settings) -> None:
    """Serve join tokens in a child process, for as long as this process, which becomes the daemon, exists."""
    parent, listen = os.getpid(), settings.listen

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(enrollment.serve, listen, settings.get("CLUSTER_SECRET"), partial(_issue, data))
            while os.getppid() == parent:  # noqa: ASYNC110 - another process
                await trio.sleep(_RETRY_S)
            nursery.cancel_scope.cancel()

    if not os.fork():
        trio.run(run)
        os._exit(0)
