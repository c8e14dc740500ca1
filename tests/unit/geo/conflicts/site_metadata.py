"""A metadata service over the log of a simulated region."""

from dwd.statemachine.schema.commands import Operation
from dwd.statemachine.schema.outcomes import Done
from tests.unit.statemachine.geo.merging_pair import NOON
from tests.unit.statemachine.geo.merging_sites import Site


class SiteMetadata:
    """Metadata that applies operations to a site's log."""

    def __init__(self, site: Site) -> None:
        self.state = site.state
        self._site = site

    async def perform(self, operation: Operation) -> Done:
        """Apply an operation that must succeed."""
        return self._site.do(operation, NOON + 9)

    async def barrier(self) -> None:
        """Return at once: everything is durable."""
