"""The order of requests whose payloads are uploaded, and what follows a failed upload."""

from unittest.mock import AsyncMock, Mock

import trio
from trio.testing import wait_all_tasks_blocked

from dwd.codec.frame import encode_header
from dwd.wire.remote_mount import UPLOAD_BYTES_MIN
from dwfs.client.uploads import Uploader, UploadingSendQueue

LARGE = bytes(UPLOAD_BYTES_MIN)


def frame(correlation, payload=b""):
    return [encode_header(correlation, 4, len(payload)) + b"body", payload]


async def test_only_renewals_overtake_an_upload_and_a_failed_one_travels_with_its_request(nursery):
    sent, first_ends = [], trio.Event()

    def sendmsg(buffers):
        sent.append(b"".join(buffers))
        return len(sent[-1])

    async def upload(correlation, _):
        if correlation == 1:
            await first_ends.wait()
        return correlation != 3

    outbox = UploadingSendQueue(Mock(sendmsg=sendmsg), Mock(upload=upload))
    nursery.start_soon(outbox.run)
    for buffers in (frame(1, LARGE), frame(2, b"small"), frame(3, LARGE), frame(4, LARGE)):
        outbox.send(buffers)
    outbox.send(frame(5), is_urgent=True)
    await wait_all_tasks_blocked()
    first_ends.set()
    await wait_all_tasks_blocked()
    assert sent == list(map(b"".join, (frame(5), frame(1), frame(2, b"small"), frame(3, LARGE), frame(4))))


async def test_uploads_pause_after_a_failure(autojump_clock):
    uploader = Uploader(Mock())
    uploader._upload = AsyncMock(side_effect=[ConnectionResetError, None])
    assert [await uploader.upload(number, [LARGE]) for number in (1, 2)] == [False, False]
    await trio.sleep(1)
    assert await uploader.upload(3, [LARGE])
