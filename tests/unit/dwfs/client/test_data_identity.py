"""When a mount asks for a certificate for data connections."""

import time
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.model.cluster_version import DATA_CERTIFICATES
from dwd.model.errors import Unreachable
from dwd.system.pki.certificates import fingerprint, issue_reader, make_key, make_request
from dwd.wire.messages import DataCertificate
from dwfs.client.data_identity import DataIdentities, LocalIdentitySource
from tests.harness.data_connections import AUTHORITY, VOLUME


def issued():
    key = make_key()
    return DataCertificate(
        AUTHORITY.certificate, issue_reader(AUTHORITY, make_request(key), VOLUME, 1, time.time_ns()), key
    )


async def test_a_certificate_is_kept_until_it_is_refused(autojump_clock):
    replies = [issued(), issued()]
    identities = DataIdentities(LocalIdentitySource(AsyncMock(side_effect=replies)))
    assert await identities.current() is None, "an old daemon would disconnect"
    identities.version = DATA_CERTIFICATES
    first = await identities.current()
    await trio.sleep(3600)
    assert await identities.current() is first
    for _ in range(3):
        identities.invalidate()
        assert (await identities.current()).holder == fingerprint(replies[1].certificate)


@pytest.mark.parametrize("first", [DataCertificate(), DataCertificate(b"a", b"b", b"c"), Unreachable("down")])
async def test_a_daemon_that_issues_none_is_asked_again_later(autojump_clock, first):
    identities = DataIdentities(LocalIdentitySource(AsyncMock(side_effect=[first, issued()])))
    identities.version = DATA_CERTIFICATES
    assert [await identities.current() for _ in range(2)] == [None, None]
    await trio.sleep(10)
    assert await identities.current() is not None
