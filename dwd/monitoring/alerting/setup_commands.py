"""The commands that show, change and test the rules and receivers."""

import secrets

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import NameTaken, NotFound, Refusal
from dwd.monitoring.alerting.core.arguments import check_known
from dwd.monitoring.alerting.core.prometheus import rules_file
from dwd.monitoring.alerting.core.receivers import Receiver, new_receiver, receiver_row
from dwd.monitoring.alerting.core.routing import receiver_subject
from dwd.monitoring.alerting.core.rules import BUILT_IN, new_rule, rule_row
from dwd.monitoring.alerting.core.state import Alert
from dwd.monitoring.alerting.dispatcher import Dispatcher
from dwd.monitoring.alerting.replica import Replica
from dwd.monitoring.alerting.settings import AlertSettings
from dwd.wire.admin import alerts as wire
from dwd.wire.health import ALERTING_FAILING

_HINT = "`dwd alert receiver ls` lists them"


@attrs.frozen
class SetupCommands:
    """The commands on the replicated settings. Changes need a leader."""

    _settings: AlertSettings
    _replica: Replica
    _dispatcher: Dispatcher

    async def rules(self, request: wire.AlertRulesRequest) -> wire.AlertRulesReport:
        """Return all rules."""
        rules = self._settings.current().all_rules()
        rows = tuple(rule_row(*item) for item in rules.items())
        return wire.AlertRulesReport(rules=rows, document=rules_file(rules) if request.prometheus else None)

    async def set_rule(self, request: wire.AlertRuleSetRequest) -> wire.AlertRulesReport:
        """Add or replace a rule."""
        rule = new_rule(request)
        await self._settings.refresh()
        self._settings.check_rule_version(rule)
        await self._settings.rules.update(request.name, lambda _: None if rule == BUILT_IN.get(request.name) else rule)
        return wire.AlertRulesReport(rules=(rule_row(request.name, rule),))

    async def remove_rule(self, request: wire.AlertRuleRemoveRequest) -> wire.AlertRulesReport:
        """Remove a rule or an override."""
        await self._settings.refresh()
        name, rules = request.name, self._settings.rules.all()
        if name in BUILT_IN and name not in rules:
            raise Refusal(f"a built-in rule cannot be removed; run `dwd alert rule set {name} --disable`")
        check_known(name, rules, "rule", "`dwd alert rules` lists them")
        if not request.dry_run:
            await self._settings.rules.update(name, lambda _: None)
        return wire.AlertRulesReport(rules=(rule_row(name, rules[name]),), dry_run=request.dry_run)

    async def add_receiver(self, request: wire.ReceiverAddRequest) -> wire.ReceiversReport:
        """Add a receiver, unless a compliance profile refuses."""
        await self._settings.refresh()
        receiver = new_receiver(request, secrets.token_hex(4), self._settings.current().all_rules())
        self._settings.check_version(receiver)
        self._dispatcher.check_policy(receiver)
        await self._dispatcher.transport.check(receiver)

        def create(before: Receiver | None) -> Receiver:
            if before not in {None, receiver}:
                raise NameTaken(f"receiver {request.name!r} already exists; remove it first")
            return receiver

        await self._settings.receivers.update(request.name, create)
        return wire.ReceiversReport(receivers=(receiver_row(request.name, receiver),))

    async def receivers(self, _: wire.AlertListRequest) -> wire.ReceiversReport:
        """Return the receivers. A node that does not send notices knows of failures from their alerts."""
        alerts = {
            alert.subject: alert.text for alert in self._replica.state.firing() if alert.rule == ALERTING_FAILING.name
        }
        rows = (
            receiver_row(name, receiver, self._dispatcher.problem(receiver) or alerts.get(receiver_subject(name), ""))
            for name, receiver in self._settings.current().receivers.items()
        )
        return wire.ReceiversReport(receivers=tuple(rows))

    async def remove_receiver(self, request: wire.ReceiverRemoveRequest) -> wire.ReceiversReport:
        """Remove a receiver."""
        await self._settings.refresh()
        name, receivers = request.name, self._settings.receivers.all()
        check_known(name, receivers, "receiver", _HINT)
        if not request.dry_run:
            await self._settings.receivers.update(name, lambda _: None)
        return wire.ReceiversReport(receivers=(receiver_row(name, receivers[name]),), dry_run=request.dry_run)

    async def test(self, request: wire.AlertTestRequest) -> wire.AlertTestReport:
        """Send a test notice to one receiver or to all, whatever their routing."""
        receivers, now, node = self._settings.current().receivers, self._replica.now(), self._dispatcher.node
        if not receivers:
            raise NotFound("there is no receiver; add one with `dwd alert receiver add NAME URL`")
        if request.name:
            check_known(request.name, receivers, "receiver", _HINT)
        text = "this is a test, sent by `dwd alert test`; no action is needed"
        rows: list[wire.DeliveryRow] = []

        async def send(name: str) -> None:
            receiver, began = receivers[name], trio.current_time()
            alert = Alert(
                rule="DWFS_TEST",
                subject=f"node {node}",
                started=now,
                updated=now,
                severity=receiver.severity,
                text=text,
            )
            resolved = [replace(alert, ended=now)] if receiver.webhook_format == "pagerduty" else []  # no open incident
            problem = await self._dispatcher.send(name, receiver, [alert, *resolved])
            took = trio.current_time() - began
            rows.append(wire.DeliveryRow(receiver=name, delivered=not problem, took=took, problem=problem))

        async with trio.open_nursery() as nursery:
            for name in (request.name,) if request.name else receivers:
                nursery.start_soon(send, name)
        return wire.AlertTestReport(deliveries=tuple(sorted(rows, key=lambda row: row.receiver)))
