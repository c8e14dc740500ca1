"""Wiring of metadata checkpoints and address changes."""

from dwd.daemon.checkpointing import Checkpointer
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.wire.admin.recovery import NODE_SET_ADDRESS


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    commands = [serve_verb(NODE_SET_ADDRESS, lambda request, _: context.peering.set_address(request))]
    if context.peering.is_witness or not context.options.checkpoint_s:
        return Feature(commands=commands)
    checkpointer = Checkpointer(context)
    context.consensus.log_needed_from = checkpointer.log_needed_from
    context.scheduler.add_builtin(
        "checkpoint", context.options.checkpoint_s, checkpointer.last_success, checkpointer.take
    )
    return Feature(commands=commands, tasks=[checkpointer.watch], at_stop=[checkpointer.at_stop])
