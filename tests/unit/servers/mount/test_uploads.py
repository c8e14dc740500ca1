"""Uploads wait for their requests in bounded memory."""

from unittest.mock import Mock

import pytest

from dwd.codec.frame import Frame
from dwd.model.errors import BadRequest, Overloaded
from dwd.servers.mount.uploads import Uploads
from dwd.wire.remote_mount import UPLOAD_BYTES_MIN

BARE, WITH_PAYLOAD = Frame(1, b"", bytearray(), 0), Frame(1, b"", bytearray(UPLOAD_BYTES_MIN), UPLOAD_BYTES_MIN)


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


@pytest.mark.parametrize("request_comes", ["before", "during", "after", "after a failure"])
def test_an_upload_that_the_mount_has_given_up_leaves_nothing(uploads, request_comes):
    if request_comes == "before":
        uploads.attach(WITH_PAYLOAD)
        with pytest.raises(BadRequest):
            uploads.receive(1, UPLOAD_BYTES_MIN, Mock())
    elif request_comes == "during":
        uploads.receive(1, UPLOAD_BYTES_MIN, lambda _: uploads.attach(WITH_PAYLOAD))
    elif request_comes == "after":
        uploads.receive(1, UPLOAD_BYTES_MIN, Mock())
        assert uploads.attach(WITH_PAYLOAD) is WITH_PAYLOAD
    else:
        with pytest.raises(ConnectionResetError):
            uploads.receive(1, UPLOAD_BYTES_MIN, Mock(side_effect=ConnectionResetError))
    assert uploads.attach(BARE) is BARE
    uploads.receive(2, UPLOAD_BYTES_MIN, Mock())
