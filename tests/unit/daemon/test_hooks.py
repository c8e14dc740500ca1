"""The slots through which the wiring closes cycles between services."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from dwd.daemon.config import ServeOptions
from dwd.daemon.node import open_node
from dwd.daemon.peering import Peering
from dwd.daemon.startup import NodeStartup
from dwd.daemon.wiring.hooks import Hooks, Slot
from dwd.model.invariants import InvariantViolated


def test_a_slot_refuses_calls_until_it_is_filled_and_cannot_be_replaced() -> None:
    slot = Slot()
    with pytest.raises(InvariantViolated, match="before the wiring filled it"):
        slot(-1)
    slot.fill(abs)
    with pytest.raises(InvariantViolated, match="would replace"):
        slot.fill(str)
    assert slot(-1) == 1


def test_the_check_names_every_unfilled_slot() -> None:
    hooks = Hooks()
    with pytest.raises(InvariantViolated, match=f"{', '.join(vars(hooks))}$"):
        hooks.check()


@pytest.mark.parametrize("name", ["may_serve", "checkpoint_hold"])
async def test_an_unfilled_slot_stops_the_start_before_anything_is_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    hooks, started = Hooks(), Mock()
    monkeypatch.setattr(getattr(hooks, name), "fill", lambda _: None)
    monkeypatch.setattr("dwd.daemon.node.Hooks", lambda: hooks)
    monkeypatch.setattr(Peering, "bind", started)
    monkeypatch.setattr(NodeStartup, "perform", started)
    with pytest.raises(InvariantViolated, match=f"has not filled these hooks: {name}$"):
        async with open_node(ServeOptions(tmp_path / "data", bricks=1)):
            pass
    started.assert_not_called()
