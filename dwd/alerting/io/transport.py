"""Connections to webhooks, Alertmanagers and mail servers."""

import os
import re
import ssl
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import h11
import msgspec
import trio

from dwd.alerting.core.notices import Notice, alertmanager_alerts, webhook_body
from dwd.alerting.core.receivers import RECEIVERS_MAX, Receiver
from dwd.host.user_files import read_user_text
from dwd.model.errors import BadConfig, Unreachable
from dwd.model.escaping import read_name
from dwd.model.units import KIB

_DELIVERY_S_MAX: Final = 20.0
_API_PATH: Final = "/api/v2/alerts"


class NetworkTransport:
    """The `Transport` of a node. A receiver's files are read for each notice, so that they can be renewed."""

    def __init__(self) -> None:
        threads = trio.CapacityLimiter(4 * RECEIVERS_MAX)  # an abandoned thread keeps its place until it ends
        self._in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=threads)

    async def check(self, receiver: Receiver) -> None:
        """Raise BadConfig unless the files of a receiver are usable."""
        await self._in_thread(_credentials, receiver)

    async def send(self, receiver: Receiver, notice: Notice) -> None:
        """Deliver a notice. Raises Unreachable or BadConfig."""
        try:
            with trio.fail_after(_DELIVERY_S_MAX):
                await self._send(receiver, notice)
        except trio.TooSlowError as error:
            raise Unreachable(f"the receiver did not respond within {_DELIVERY_S_MAX:.0f} s") from error
        except trio.BrokenResourceError as error:
            raise Unreachable(f"the connection failed: {error.__cause__ or error}") from error
        except h11.ProtocolError as error:  # its text may quote an echo of the request
            raise Unreachable("the receiver sent no valid HTTP response") from error
        except (OSError, UnicodeError) as error:
            raise Unreachable(f"the connection failed: {error}") from error

    async def _send(self, receiver: Receiver, notice: Notice) -> None:
        tls, secret = await self._in_thread(_credentials, receiver)
        if receiver.kind == "smtp":
            from dwd.alerting.io.mail import send_mail  # noqa: PLC0415  # most daemons send no mail

            await self._in_thread(send_mail, receiver, notice, tls, secret)
            return
        post = partial(_post, receiver, tls, secret)
        if receiver.kind == "webhook":
            statuses = [await post(webhook_body(notice))]
        else:
            alerts = alertmanager_alerts(notice)
            statuses = [await post(msgspec.json.encode(alerts))]
            if statuses == [HTTPStatus.BAD_REQUEST] and len(alerts) > 1:  # one bad alert must not hold up the others
                statuses = [await post(msgspec.json.encode([alert])) for alert in alerts]
        for status in statuses:
            if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
                raise Unreachable(f"the receiver returned HTTP status {status}")


async def _post(receiver: Receiver, tls: ssl.SSLContext | None, authorization: str, body: bytes) -> int:
    from dwd.monitoring.io.otlp_http import read_status  # noqa: PLC0415  # most daemons have no receiver

    parts, address, http = receiver.parts, receiver.address, h11.Connection(h11.CLIENT)
    path = parts.path or "/"
    if receiver.kind == "alertmanager":
        path = path.rstrip("/").removesuffix(_API_PATH) + _API_PATH
    headers = [("Host", parts.netloc), ("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
    headers += [("User-Agent", "dwd"), ("Connection", "close")]
    headers += [("Authorization", authorization)] if authorization else []
    request = h11.Request(method="POST", target=path + (f"?{parts.query}" if parts.query else ""), headers=headers)
    events = (http.send(request), http.send(h11.Data(data=body)), http.send(h11.EndOfMessage()))
    stream: trio.abc.Stream
    async with await trio.open_tcp_stream(address.host, address.port) as plain:
        stream = (
            plain if tls is None else trio.SSLStream(plain, tls, server_hostname=address.host, https_compatible=True)
        )
        await stream.send_all(b"".join(filter(None, events)))
        return await read_status(http, stream)


def _credentials(receiver: Receiver) -> tuple[ssl.SSLContext | None, str]:
    ca, auth = (os.fsdecode(read_name(name)) for name in (receiver.ca_file, receiver.auth_file))
    reading = receiver.ca_file
    try:
        tls = ssl.create_default_context(cafile=ca or None) if receiver.is_encrypted else None
        reading = receiver.auth_file
        secret = read_user_text(Path(auth), 8 * KIB).strip() if auth else ""
    except OSError as error:
        raise BadConfig(f"cannot load {reading}: {error.strerror or error}") from error
    is_mail = receiver.kind == "smtp"
    if auth and not (re.fullmatch(r"[ -~]+", secret) and (":" in secret or not is_mail)):
        example = "USER:PASSWORD" if is_mail else "Bearer TOKEN"
        raise BadConfig(f"{receiver.auth_file} must hold one line of ASCII, such as `{example}`")
    return tls, secret
