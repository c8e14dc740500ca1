"""DATA/cluster: a cluster node's certificates, settings and known peer addresses.

    ca.pem       certificates of the cluster's CAs; there are two during a rotation
    ca.key       key of the first CA; absent on a witness
    next.pem     certificate and key of the next CA (dwd.system.pki.ca_files)
    node.pem     this node's certificate
    node.key     this node's key, which never changes
    node         this node's settings (dwd.codec.node_settings)
    addresses    last known member addresses (dwd.codec.known_addresses)
    overrides    peer addresses set by the operator that the node records do not show yet; same format
    replaced.N/  the certificates and CA key from before a forced recovery

The directory is created atomically by renaming DATA/cluster.new, and each file in it is replaced atomically. A joining
node stores its key before it sends the join request, so an interrupted join is retried with the same identity.
"""

import os
import shutil
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Final

from dwd.codec.known_addresses import KnownAddresses, decode_addresses, encode_addresses
from dwd.codec.node_settings import NodeSettings, decode_settings, encode_settings
from dwd.model.errors import CorruptIdentity
from dwd.model.ids import NodeId, VolumeId
from dwd.model.log_history import HistoryCheck
from dwd.ports import WallClock
from dwd.system.host.durable_files import make_directories, read_small, replace_file, sync_directory
from dwd.system.pki import certificates
from dwd.system.pki.ca_files import CaFiles, Issuer
from dwd.system.pki.cluster_files import CA, CA_KEY, CA_NEXT, NODE, NODE_KEY, reading, storing
from dwd.system.pki.credentials import Credentials
from dwd.wire.peer_messages import JoinAccepted

CLUSTER: Final = "cluster"
CLUSTER_NEW: Final = "cluster.new"
_SETTINGS, _ADDRESSES, _OVERRIDES = "node", "addresses", "overrides"
_OPTIONAL_FILES: Final = (CA_KEY, CA_NEXT, _OVERRIDES)
_FILES: Final = (CA, NODE, NODE_KEY, _SETTINGS, _ADDRESSES, *_OPTIONAL_FILES)


class ClusterDirectory:
    """The DATA/cluster directory, which may not exist yet."""

    def __init__(self, data: Path) -> None:
        """Use the cluster directory inside the data directory `data`."""
        self.path: Final = data / CLUSTER
        self._new: Final = data / CLUSTER_NEW

    @property
    def exists(self) -> bool:
        """Whether this node belongs to a cluster, or has begun to found one."""
        return self.path.is_dir()

    # -- Creation ------------------------------------------------------------------------------------------------------

    def begin(self, volume: VolumeId, node: NodeId, settings: NodeSettings, clock: WallClock) -> None:
        """Create the directory for a cluster's first node, with a new CA. Raises StoreFailed."""
        authority = certificates.make_authority(volume, clock.now_ns())
        key = certificates.make_key()
        certificate = certificates.issue(authority, certificates.make_request(key), volume, node, clock.now_ns())
        with storing(self._new):
            shutil.rmtree(self._new, ignore_errors=True)
        self._write(
            {
                CA: authority.certificate,
                CA_KEY: authority.key,
                NODE: certificate,
                NODE_KEY: key,
                _SETTINGS: encode_settings(settings),
                _ADDRESSES: encode_addresses(KnownAddresses(((node, settings.address),))),
            }
        )

    def replace_authority(self, volume: VolumeId, node: NodeId, clock: WallClock) -> None:
        """Switch to a new CA at once and forget all peers. Repeat it after a crash. Raises Fault."""
        authority = certificates.make_authority(volume, clock.now_ns())
        certificate = certificates.issue(authority, self.new_request(), volume, node, clock.now_ns())
        kept = next(path for number in count(1) if not (path := self.path / f"replaced.{number}").exists())
        with storing(self.path):
            make_directories(kept)
            for name in (CA, CA_KEY, CA_NEXT, NODE):
                if (self.path / name).exists():
                    replace_file(kept / name, read_small(self.path / name))
            (self.path / CA_NEXT).unlink(missing_ok=True)
            for name, content in ((CA, authority.certificate), (CA_KEY, authority.key), (NODE, certificate)):
                replace_file(self.path / name, content)
        self.put_overrides({})
        self.put_addresses({node: self.settings().address})

    def joining_request(self) -> bytes:
        """Return the CSR (PEM) for joining a cluster, always for the same key. Raises StoreFailed."""
        path = self._new / NODE_KEY
        with storing(path):
            make_directories(self._new)
            if not path.exists():
                replace_file(path, certificates.make_key())
            return certificates.make_request(read_small(path))

    def adopt(self, accepted: JoinAccepted, settings: NodeSettings) -> None:
        """Create the directory for a node whose joining_request() was accepted. Raises StoreFailed."""
        files = {
            CA: accepted.authority,
            NODE: accepted.certificate,
            _SETTINGS: encode_settings(settings),
            _ADDRESSES: encode_addresses(KnownAddresses(accepted.addresses)),
        }
        self._write(files | ({CA_KEY: accepted.authority_key} if accepted.authority_key else {}))

    def restore(self, files: Mapping[str, bytes]) -> None:
        """Create the directory from an earlier result of files(). Raises StoreFailed."""
        with storing(self._new):
            shutil.rmtree(self._new, ignore_errors=True)
        self._write({name: content for name, content in files.items() if name in _FILES})

    def _write(self, files: Mapping[str, bytes]) -> None:
        with storing(self._new):
            make_directories(self._new)
            for name, content in files.items():
                replace_file(self._new / name, content)
            os.rename(self._new, self.path)
            sync_directory(self.path.parent)

    # -- Contents ------------------------------------------------------------------------------------------------------

    def files(self) -> dict[str, bytes]:
        """Read the certificates, keys and settings, by file name. Raises CorruptIdentity."""
        files = {}
        for name in _FILES:
            if name not in _OPTIONAL_FILES or (self.path / name).exists():
                with reading(self.path / name) as content:
                    files[name] = content
        return files

    def credentials(self, *, run: bytes, histories: HistoryCheck | None) -> Credentials:
        """Load this node's TLS credentials. Raises CorruptIdentity, NotTrusted."""
        return Credentials(self.path / CA, self.path / NODE, self.path / NODE_KEY, run=run, histories=histories)

    def settings(self) -> NodeSettings:
        """Read this node's settings. Raises CorruptIdentity, FormatTooNew."""
        with reading(self.path / _SETTINGS) as raw:
            return decode_settings(raw)

    def put_settings(self, settings: NodeSettings) -> None:
        """Durably replace this node's settings. Raises StoreFailed."""
        with storing(self.path / _SETTINGS):
            replace_file(self.path / _SETTINGS, encode_settings(settings))

    def addresses(self) -> dict[NodeId, str]:
        """Read the last known member addresses. Raises CorruptIdentity, FormatTooNew."""
        with reading(self.path / _ADDRESSES) as raw:
            return dict(decode_addresses(raw).addresses)

    def put_addresses(self, addresses: Mapping[NodeId, str]) -> None:
        """Durably store the member addresses, skipping the write if they are unchanged. Raises StoreFailed."""
        path, content = self.path / _ADDRESSES, encode_addresses(KnownAddresses(tuple(sorted(addresses.items()))))
        with storing(path):
            if read_small(path) != content:
                replace_file(path, content)

    def overrides(self) -> dict[NodeId, str]:
        """Read the peer addresses that take precedence over the node records. Raises as addresses()."""
        if not (self.path / _OVERRIDES).exists():
            return {}
        with reading(self.path / _OVERRIDES) as raw:
            return dict(decode_addresses(raw).addresses)

    def put_overrides(self, addresses: Mapping[NodeId, str]) -> None:
        """Durably store those addresses. Raises StoreFailed."""
        path = self.path / _OVERRIDES
        with storing(path):
            if addresses:
                replace_file(path, encode_addresses(KnownAddresses(tuple(sorted(addresses.items())))))
            elif path.exists():
                path.unlink()
                sync_directory(self.path)

    @property
    def authorities(self) -> CaFiles:
        """The files that record the trusted CAs."""
        return CaFiles(self.path)

    def issuer(self, volume: VolumeId, clock: WallClock) -> Issuer:
        """Return an issuer for the signing CA, which has no key on a witness. Raises CorruptIdentity."""
        return Issuer(volume, self.authorities, clock)

    # -- Renewal -------------------------------------------------------------------------------------------------------

    def new_request(self) -> bytes:
        """Return a CSR (PEM) for a new node certificate. Raises CorruptIdentity."""
        with reading(self.path / NODE_KEY) as key:
            return certificates.make_request(key)

    def renew(self, certificate: bytes) -> None:
        """Replace the node certificate.

        Raises:
            CorruptIdentity: the new certificate is for a different key or node.
            StoreFailed: it cannot be written.
        """
        with reading(self.path / NODE_KEY) as key, reading(self.path / NODE) as old:
            if not certificates.belong_together(certificate, key):
                raise CorruptIdentity("the issued certificate does not match this node's key")
            if certificates.certified_pem(certificate).node != certificates.certified_pem(old).node:
                raise CorruptIdentity("the issued certificate is for a different node")
        with storing(self.path / NODE):
            replace_file(self.path / NODE, certificate)
