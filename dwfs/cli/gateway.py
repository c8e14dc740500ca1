"""The command `dwfs gateway`: its options, and the process that serves until it is stopped."""

import argparse
import os
from collections.abc import Callable
from typing import Final

import msgspec

from dwd.model.cluster import parse_address
from dwd.model.errors import BadConfig
from dwd.model.escaping import shown_name
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.proxies import TRUSTED_PROXY_HELP, TrustedProxies
from dwd.model.quantities import parse_duration, parse_size
from dwd.system.host.fast_import import loading
from dwd.system.host.user_files import user_path
from dwfs.cli.preflight import data_directory
from dwfs.config import default_data
from dwfs.gateway.options import CLIENT_TIMEOUT_S, DRAIN_TIMEOUT_S, RATE_LIMIT, UPLOAD_EXPIRY_S, GatewayOptions
from dwfs.starting import announce_creation

_REST_ADDRESS: Final = "127.0.0.1:7480"
_S3_ADDRESS: Final = "127.0.0.1:7481"


class Serving(msgspec.Struct, frozen=True):
    """A gateway that has started."""

    pid: int
    data: str
    rest: str | None  # the URL, or None if the interface is off
    s3: str | None
    created: bool


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's options."""
    add = parser.add_argument
    add("--data", type=user_path, metavar="DIR", help=f"the volume's data directory (default {default_data()})")
    add("--listen", metavar="HOST:PORT", help=f"serve REST here (with neither address given: {_REST_ADDRESS})")
    add("--s3-listen", metavar="HOST:PORT", help=f"serve S3 here (with neither address given: {_S3_ADDRESS})")
    add("--s3-domain", default="", metavar="NAME", help="also accept the bucket in the host name BUCKET.NAME")
    add("--private-buckets", action="store_true", help="give other users no access to a new bucket")
    add(
        "--cors-origin",
        action="append",
        default=[],
        metavar="ORIGIN",
        help="let web pages from this origin, such as https://*.example.com, use the gateway; may be repeated",
    )
    add("--trusted-proxy", action="append", default=[], metavar="ADDRESS", help=TRUSTED_PROXY_HELP)
    add("--tls-cert", type=user_path, metavar="FILE", help="certificate chain in PEM format; required off loopback")
    add("--tls-key", type=user_path, metavar="FILE", help="its private key (default: in the certificate's file)")
    add("--max-upload", metavar="SIZE", help="refuse a larger request body (default 16T, the largest file)")
    add(
        "--rate-limit",
        type=int,
        default=RATE_LIMIT,
        metavar="N",
        help=f"requests per second for each user (default {RATE_LIMIT})",
    )
    for name, default, summary in (
        ("--client-timeout", f"{CLIENT_TIMEOUT_S}s", "disconnect a client that stalls for this long"),
        ("--drain-timeout", f"{DRAIN_TIMEOUT_S // 60}m", "when stopping, wait this long for requests in progress"),
        ("--upload-expiry", f"{UPLOAD_EXPIRY_S // 86_400}d", "remove multipart uploads this long after they began"),
    ):
        add(name, default=default, metavar="TIME", help=f"{summary} (default {default})")
    add("--require-fips", action="store_true", help="fail unless the cryptographic libraries are in FIPS mode")
    add("--no-autostart", action="store_true", help="never start the daemon or create a volume")
    add("--json", action="store_true", help="once serving, print one JSON object on stdout")


def serve(parsed: argparse.Namespace, show: Callable[[Serving, str], None]) -> None:
    """Run a gateway until it is stopped. Raises DwError if it cannot start."""
    options = _options(parsed)
    with loading():
        # Only this command needs these imports.
        from dwfs.gateway import app, process  # noqa: PLC0415

    def ready(created: bool) -> None:  # noqa: FBT001  called by position
        urls = app.urls_of(options)
        if created:
            announce_creation(options.data)
        report = Serving(os.getpid(), shown_name(os.fsencode(options.data)), urls.get("rest"), urls.get("s3"), created)
        show(report, "\n".join(f"serving {api.upper()} at {url}" for api, url in urls.items()))

    process.run(options, ready)


def _options(parsed: argparse.Namespace) -> GatewayOptions:
    from dwfs.gateway.core.cors import parse_origin  # noqa: PLC0415  only this command needs it

    rest, s3 = (parsed.listen, parsed.s3_listen) if parsed.listen or parsed.s3_listen else (_REST_ADDRESS, _S3_ADDRESS)
    if parsed.tls_key and not parsed.tls_cert:
        raise BadConfig("--tls-key requires --tls-cert")
    if parsed.rate_limit < 1:
        raise BadConfig(f"--rate-limit {parsed.rate_limit}: must be at least 1")
    return GatewayOptions(
        data=data_directory(parsed.data),
        listen=parse_address(rest) if rest else None,
        s3_listen=parse_address(s3) if s3 else None,
        s3_domain=parsed.s3_domain.lower().strip("."),
        private_buckets=parsed.private_buckets,
        cors_origins=tuple(parse_origin(origin) for text in parsed.cors_origin for origin in text.split(",")),
        trusted_proxies=TrustedProxies.of(parsed.trusted_proxy),
        tls_cert=parsed.tls_cert,
        tls_key=parsed.tls_key,
        autostart=not parsed.no_autostart,
        require_fips=parsed.require_fips,
        max_upload=parse_size(parsed.max_upload) if parsed.max_upload else FILE_BYTES_MAX,
        rate_limit=parsed.rate_limit,
        client_timeout_s=parse_duration(parsed.client_timeout),
        drain_timeout_s=parse_duration(parsed.drain_timeout),
        upload_expiry_s=parse_duration(parsed.upload_expiry),
    )
