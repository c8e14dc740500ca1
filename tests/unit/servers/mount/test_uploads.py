"""Uploads wait for their requests in bounded memory."""

from unittest.mock import Mock

import pytest

from dwd.codec.frame import Frame
from dwd.model.errors import BadRequest, Overloaded
from dwd.servers.mount.uploads import Uploads
from dwd.wire.remote_mount import UPLOAD_BYTES_MIN

BARE, WITH_PAYLOAD = Frame(1, b"", bytearray(), 0), Frame(1, b"", bytearray(b"own"), 3)


@pytest.fixture
def uploads(monkeypatch):
    monkeypatch.setattr("dwd.servers.mount.uploads._BYTES_MAX", UPLOAD_BYTES_MIN)
    return Uploads()


def test_an_upload_counts_until_its_request_takes_it(uploads):
    uploads.receive(1, UPLOAD_BYTES_MIN, Mock())
    for correlation, length, error in (
        (2, UPLOAD_BYTES_MIN, Overloaded),
        (1, UPLOAD_BYTES_MIN, BadRequest),
        (2, 0, BadRequest),
    ):
        with pytest.raises(error):
            uploads.receive(correlation, length, Mock())
    assert [uploads.attach(BARE).payload_length for _ in range(2)] == [UPLOAD_BYTES_MIN, 0]
    uploads.receive(2, UPLOAD_BYTES_MIN, Mock())


def test_an_upload_that_the_mount_has_given_up_leaves_nothing(uploads):
    with pytest.raises(ConnectionResetError):
        uploads.receive(1, UPLOAD_BYTES_MIN, Mock(side_effect=ConnectionResetError))
    assert uploads.attach(BARE) is BARE
    uploads.receive(1, UPLOAD_BYTES_MIN, lambda _: uploads.attach(WITH_PAYLOAD))  # the request overtakes it
    assert uploads.attach(BARE) is BARE
    uploads.receive(1, UPLOAD_BYTES_MIN, Mock())  # the confirmation is lost
    assert [uploads.attach(frame) for frame in (WITH_PAYLOAD, BARE)] == [WITH_PAYLOAD, BARE]
