"""The stored choice of objectives: a replicated document, or a node's own setting at cluster version 1."""

from typing import Final

from dwd.model.tiers import Tier
from dwd.monitoring.slo.core.objectives import Objectives, Settings, changed, objectives_of
from dwd.monitoring.slo.store import HistoryStore
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.slo import SloSetRequest, SloSettingsReport

_KIND: Final = "slo settings"
_NAME: Final = "volume"
_NODE_ONLY: Final = "the settings apply only to this node; after `dwd upgrade finalize`, this command sets them for all"


class SloSettings:
    """The objectives of a volume."""

    def __init__(self, metadata: Metadata, store: HistoryStore, tier: Tier) -> None:
        self._documents = Documents(metadata, _KIND, Settings, 1)
        self._store = store
        self._tier = tier

    def objectives(self) -> Objectives:
        """Return the objectives in force."""
        shared = self._documents.get(_NAME) if self._documents.is_available else None
        return objectives_of(shared or self._own(), self._tier)

    async def set(self, request: SloSetRequest) -> SloSettingsReport:
        """Change the settings. Raises Refusal, Unreachable or StoreFailed."""
        if is_shared := self._documents.is_available:
            await self._documents.update(_NAME, lambda before: changed(before or self._own(), request))
        else:
            await self._store.keep_settings(changed(self._own(), request))
        now = self.objectives()
        return SloSettingsReport(
            tier=now.tier.value,
            availability_percent=now.availability,
            latency_percent=now.latency,
            latency_ms=now.latency_ms,
            alerts=now.alerts,
            warnings=() if is_shared else (_NODE_ONLY,),
        )

    def _own(self) -> Settings:
        return self._store.history.settings or Settings()


def monitored_tiers(metadata: Metadata, volume_tier: Tier) -> frozenset[Tier]:
    """Return the tiers whose objectives, or stricter ones, raise health findings."""
    own = objectives_of(Documents(metadata, _KIND, Settings, 1).get(_NAME) or Settings(), volume_tier)
    return frozenset(
        wanted.tier
        for wanted in (objectives_of(Settings(), tier) for tier in Tier if own.alerts)
        if own.availability >= wanted.availability
        and own.latency >= wanted.latency
        and own.latency_ms <= wanted.latency_ms
    )
