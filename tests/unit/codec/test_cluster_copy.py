"""The copy of DATA/cluster in a metadata mirror."""

import pytest

from dwd.codec.cluster_copy import PURPOSE, decode_cluster_copy, encode_cluster_copy
from dwd.codec.encryption import SALT_BYTES, Sealer, SecretKey
from dwd.model.errors import CorruptIdentity
from dwd.model.ids import NodeId, VolumeId
from tests.unit.statemachine.schema.examples import GOLDEN

VOLUME, NODE, FILES = VolumeId(b"v" * 16), NodeId(1), {"ca.key": b"private key"}


def test_the_format_has_not_changed() -> None:
    golden = (GOLDEN / "cluster_copy_v1.bin").read_bytes()
    assert encode_cluster_copy(VOLUME, NODE, FILES, None) == golden
    assert decode_cluster_copy(golden, VOLUME, NODE, None) == FILES


def test_an_encrypted_volume_stores_no_key_in_plaintext() -> None:
    sealer = Sealer(SecretKey(bytes(32)), PURPOSE, bytes(SALT_BYTES))
    raw = encode_cluster_copy(VOLUME, NODE, FILES, sealer)
    assert b"private key" not in raw
    assert decode_cluster_copy(raw, VOLUME, NODE, sealer) == FILES


def test_the_copy_of_another_node_is_refused() -> None:
    with pytest.raises(CorruptIdentity, match="another volume or node"):
        decode_cluster_copy(encode_cluster_copy(VOLUME, NODE, FILES, None), VOLUME, NodeId(2), None)
