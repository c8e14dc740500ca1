"""The cryptographic libraries that a node uses, for `require_fips`."""

from dwd.daemon.config import ServeOptions
from dwd.model.database_url import EMBEDDED
from dwd.storage.metastore.database_file import read_link
from dwd.system.host import fips
from dwd.system.host.key_source import remembered


def check_fips(options: ServeOptions) -> None:
    """Enforce `require_fips` before a key is read or a server is contacted. Blocks. Raises Refusal, Fault."""
    if not options.require_fips:
        return
    libraries = [*fips.CLIENT_LIBRARIES, fips.AWS_CRT]  # a running node may be given a bucket at any time
    if options.key is not None or remembered(options.data):
        libraries.append(fips.SQLCIPHER)
    if options.metadata not in {None, EMBEDDED} or read_link(options.data) is not None:
        libraries.append(fips.LIBPQ)
    fips.require_fips(libraries)
