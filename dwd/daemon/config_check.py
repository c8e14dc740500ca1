"""`dwd config check`: the checks of `dwd serve`, without starting a daemon or changing anything."""

import os
from collections.abc import Callable, Iterator

import trio

from dwd.daemon.config import CONFIG_NAME, NOWHERE, ServeOptions
from dwd.daemon.database_plan import plan_database
from dwd.daemon.fips_check import check_fips
from dwd.daemon.node import find_or_plan
from dwd.model.cluster import parse_address
from dwd.model.errors import DataBusy, DwError
from dwd.model.escaping import shown_error, shown_name
from dwd.model.ids import VolumeId
from dwd.storage.metastore.diverged_file import check_not_diverged
from dwd.system.host.data_dir import check_writable
from dwd.system.host.key_source import key_warnings
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.tcp_listener import listening_at
from dwd.system.net.unix_listener import check_group
from dwd.system.pki.metrics_tls import authority_of
from dwd.system.pki.token_file import read_token
from dwd.wire.admin.protocol import SOCKET_NAME
from dwd.wire.admin.reports import ConfigReport


def check_config(options: ServeOptions) -> ConfigReport:
    """Raise the error that would prevent startup, and report as warnings the problems that would not."""
    check_fips(options)
    check_group(options.data, options.admin_group)
    found, planned = find_or_plan(options, plan_database(options))
    check_writable(options.data)
    identity = None if found is None else found.identity
    warnings = key_warnings(options.data, options.key)
    if identity is not None:
        check_not_diverged(options.data)
        warnings.append(options.unmet(identity.protection))
    if options.metrics_listen != NOWHERE and (volume := identity or planned) is not None:
        warnings += _metrics_problems(options, volume.volume)
    file = options.data / CONFIG_NAME
    return ConfigReport(
        data=shown_name(os.fsencode(options.data)),
        file=shown_name(os.fsencode(file)),
        file_present=file.exists(),
        settings=options.settings(),
        volume=None if identity is None else identity.volume.hex(),
        warning="; ".join(filter(None, warnings)),
    )


def _metrics_problems(options: ServeOptions, volume: VolumeId) -> Iterator[str]:
    checks: tuple[Callable[[], object], ...] = (
        lambda: options.metrics_token_file and read_token(options.metrics_token_file),
        lambda: options.metrics_tls and authority_of(options.data, volume, SystemClock()),
        lambda: trio.run(_try_listening, options),
    )
    for check in checks:
        try:
            check()
        except DwError as error:
            yield f"cannot serve metrics: {shown_error(error)}"


async def _try_listening(options: ServeOptions) -> None:
    if options.metrics_listen is None:
        return
    address = parse_address(options.metrics_listen)
    try:
        async with listening_at(address.host, address.port):
            pass
    except DataBusy:
        if not await trio.Path(options.data / SOCKET_NAME).exists():  # otherwise the daemon itself may have the port
            raise
