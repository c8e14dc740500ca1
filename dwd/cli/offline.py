"""Commands that work on the data directory or on local files, and so need no daemon."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from dwd.cli.admin_client import NotRunning
from dwd.cli.invocation import Invocation, Performer, call_daemon
from dwd.daemon.config import ServeOptions, with_config
from dwd.model.buckets import split_bricks
from dwd.model.escaping import read_name, shown_name
from dwd.model.segment_settings import parse_compression
from dwd.model.tiers import parse_availability, parse_tier
from dwd.system.host.fast_import import loading
from dwd.system.host.key_source import generate_key, source_of
from dwd.system.host.user_files import user_path
from dwd.wire.admin.cluster import INIT, JOIN, InitRequest, NodeJoinRequest
from dwd.wire.admin.debug import DEBUG_BUNDLE, DebugBundleRequest
from dwd.wire.admin.keys import (
    CONFLICT_EXTRACT,
    KEY_GENERATE,
    ConflictExtractRequest,
    KeyGenerateReport,
    KeyGenerateRequest,
)
from dwd.wire.admin.metrics import (
    METRICS_CERTIFICATE,
    METRICS_WRITE,
    MetricsCertificateRequest,
    MetricsWriteReport,
    MetricsWriteRequest,
)
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.registry import (
    CONFIG_CHECK,
    FSCK,
    FsckRequest,
)
from dwd.wire.admin.reports import Report


def _fsck(invocation: Invocation) -> Report | Failed:
    """Run fsck in the daemon or, if none is running, in this process under the data directory lock."""
    try:
        return call_daemon(invocation)
    except NotRunning:
        from dwd.daemon.app import offline_fsck  # noqa: PLC0415 - slow to import

        request = msgspec.convert(invocation.request, FsckRequest)
        return offline_fsck(with_config(ServeOptions(invocation.data)), request, invocation.show)


def _config_check(invocation: Invocation) -> Report | Failed:
    from dwd.daemon.config_check import check_config  # noqa: PLC0415 - slow to import

    return check_config(with_config(ServeOptions(invocation.data)))


def _init(invocation: Invocation) -> Report | Failed:
    with loading():
        from dwd.cli import init_join  # noqa: PLC0415 - slow to import

    request = msgspec.convert(invocation.request, InitRequest)
    directories, bucket = split_bricks(request.brick)
    given = ServeOptions(
        invocation.data,
        brick_paths=tuple(map(user_path, directories)),
        bucket=bucket,
        key=source_of(request),
        compresses=parse_compression(request.compression),
        protection=request.protection or None,
        tier=parse_tier(request.tier) if request.tier else None,
        availability=parse_availability(request.availability) if request.availability else None,
    )
    return init_join.init(with_config(given), request)


def _join(invocation: Invocation) -> Report | Failed:
    with loading():
        from dwd.cli import init_join  # noqa: PLC0415 - slow to import

    request = msgspec.convert(invocation.request, NodeJoinRequest)
    return init_join.join(invocation.data.absolute(), [user_path(path).absolute() for path in request.brick], request)


def _metrics_write(invocation: Invocation) -> Report | Failed:
    from dwd.monitoring.io.dashboard_export import write_monitoring_files  # noqa: PLC0415 - slow to import

    request = msgspec.convert(invocation.request, MetricsWriteRequest)
    written = write_monitoring_files(Path(os.fsdecode(read_name(request.folder))))
    return MetricsWriteReport(files=tuple(shown_name(os.fsencode(path)) for path in written))


def _metrics_certificate(invocation: Invocation) -> Report | Failed:
    from dwd.cli.init_join import certify_reader  # noqa: PLC0415 - slow to import

    request = msgspec.convert(invocation.request, MetricsCertificateRequest)
    return certify_reader(invocation.data.absolute(), Path(os.fsdecode(read_name(request.folder))))


def _debug_bundle(invocation: Invocation) -> Report | Failed:
    from dwd.cli.support_bundle import make_bundle  # noqa: PLC0415 - slow to import

    return make_bundle(invocation.data.absolute(), msgspec.convert(invocation.request, DebugBundleRequest))


def _conflict_extract(invocation: Invocation) -> Report | Failed:
    from dwd.cli.conflict_extract import extract  # noqa: PLC0415 - slow to import

    return extract(invocation.data.absolute(), msgspec.convert(invocation.request, ConflictExtractRequest))


def _key_generate(invocation: Invocation) -> Report | Failed:
    file = msgspec.convert(invocation.request, KeyGenerateRequest).file
    return KeyGenerateReport(file=file, key_id=generate_key(Path(os.fsdecode(read_name(file)))))


PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    KEY_GENERATE.name: _key_generate,
    FSCK.name: _fsck,
    CONFIG_CHECK.name: _config_check,
    INIT.name: _init,
    JOIN.name: _join,
    METRICS_WRITE.name: _metrics_write,
    METRICS_CERTIFICATE.name: _metrics_certificate,
    DEBUG_BUNDLE.name: _debug_bundle,
    CONFLICT_EXTRACT.name: _conflict_extract,
}
