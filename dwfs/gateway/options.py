"""The settings of a gateway."""

from pathlib import Path
from typing import Final

import attrs

from dwd.model.cluster import Address
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.proxies import NO_PROXIES, TrustedProxies

RATE_LIMIT: Final = 5000
CLIENT_TIMEOUT_S: Final = 30
DRAIN_TIMEOUT_S: Final = 600
UPLOAD_EXPIRY_S: Final = 7 * 86_400


@attrs.frozen(kw_only=True)
class GatewayOptions:
    """The options of `dwfs gateway`."""

    data: Path
    listen: Address | None = None
    s3_listen: Address | None = None
    s3_domain: str = ""  # the host name BUCKET.DOMAIN selects a bucket
    private_buckets: bool = False  # a new top-level directory is created as with ACL=private
    cors_origins: tuple[str, ...] = ()  # allowed for REST, and for buckets without rules of their own
    trusted_proxies: TrustedProxies = NO_PROXIES
    tls_cert: Path | None = None
    tls_key: Path | None = None
    autostart: bool = True
    require_fips: bool = False  # of this process, and of a daemon that it starts
    max_upload: int = FILE_BYTES_MAX
    rate_limit: int = RATE_LIMIT  # requests per second and user
    client_timeout_s: float = CLIENT_TIMEOUT_S
    drain_timeout_s: float = DRAIN_TIMEOUT_S
    upload_expiry_s: float = UPLOAD_EXPIRY_S
