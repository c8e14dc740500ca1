"""The decoder of the alert state file."""

import msgspec

from dwd.alerting.core.state import Alert, Saved, State
from dwd.alerting.io.state_file import decode_saved
from dwd.model.errors import StoreFailed
from tests.properties.decoder import Decoder

_ALERT = Alert(rule="r", subject="s", started=1.0, updated=1.0, severity="info", text="t", sent={"a": 1.0})


def alerts() -> list[Decoder]:
    """Return the decoders."""
    seed = msgspec.json.encode(Saved(state=State().with_alerts([_ALERT])))
    return [Decoder("alert state", decode_saved, (StoreFailed,), (seed,), ("dwd.alerting.io.state_file.decode_saved",))]
