"""The decoders of advisories and of exceptions to vulnerability scans."""

from functools import partial

from dwd.cve.core.advisory import decode_advisories
from dwd.cve.core.exceptions import decode_exceptions
from dwd.model.errors import BadRequest
from dwd.model.units import MIB
from tests.properties.decoder import Decoder

_ADVISORY = b"""{"id": "GHSA-test", "modified": "2020-01-01T00:00:00Z", "affected": [{"versions": ["1.0"],
"package": {"ecosystem": "PyPI", "name": "a"}, "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}]}]}]}"""
_EXCEPTIONS = b'[[ignore]]\nid = "CVE-2099-1"\nuntil = 1970-02-01\nreason = "unused"\n'


def vulnerability_scans() -> list[Decoder]:
    """Return the decoders."""
    advisory = ("dwd.cve.core.advisory.decode_advisories", "dwd.cve.core.advisory.advisories_in")
    exceptions = ("dwd.cve.core.exceptions.decode_exceptions",)
    return [
        Decoder("advisory", decode_advisories, (BadRequest,), (_ADVISORY,), advisory, room=MIB),
        Decoder("exceptions", partial(decode_exceptions, now=0), (BadRequest,), (_EXCEPTIONS,), exceptions, room=MIB),
    ]
