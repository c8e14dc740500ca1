"""The Python client of the gateway's REST interface. It needs only urllib3. See docs/guides/python.md."""

from dwfs.sdk.client import Client
from dwfs.sdk.entries import Entry
from dwfs.sdk.errors import GatewayError, PreconditionFailed

__all__ = ["Client", "Entry", "GatewayError", "PreconditionFailed"]
