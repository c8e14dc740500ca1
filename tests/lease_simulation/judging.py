"""Whether a history is one that a single sequential file system could have had, but for losses that are allowed.

The log is only the witness of an order. In it the model must come to what each program was told; it must agree with
the order in time of changes that concern one inode; and each answer must be of a moment while it was asked for.

Lost may be only what a mount had answered itself when it was killed or fenced; by a kill, all behind it as well.
Until then it has shown its programs what never came to be: those answers are not judged.
"""

import errno
from collections import defaultdict

from dwd.model.ids import SessionId
from dwd.statemachine.namespace.leases import FENCED, LEASED
from dwd.statemachine.schema.commands import Rename, RevokeLeases, StoreData, TakeLease
from dwd.statemachine.schema.outcomes import Done, Refused
from tests.lease_simulation.contents import Contents
from tests.lease_simulation.history import NEVER, Deed, Entry, Fact, Forbidden, History, Move, Value
from tests.lease_simulation.model import Model


class Judge:
    """Of one history."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._logged: dict[tuple[SessionId, int], Entry] = {}  # the first of each request that was no LEASED
        self._fenced: dict[SessionId, list[int]] = defaultdict(list)  # when write leases were revoked
        self._versions: dict[Fact, list[tuple[Value, Deed]]] = defaultdict(list)
        self._lost: dict[Deed, int] = {}  # and until when its mount could not know
        self._orphaned: dict[int, int] = {}  # when the change began that took the last name
        self._moves: list[Move] = []

    def judge(self) -> None:
        """Raises Forbidden."""
        self._read_log()
        self._find_losses()
        self._replay()
        self._check_syncs()
        self._check_refusals()
        self._check_reports()
        deeds = [deed for deed in self._history.deeds if deed.has_succeeded and not self._is_misled(deed)]
        self._check_answers(deeds)
        killed = {session: [*self._fenced[session], moment] for session, moment in self._history.killed.items()}
        contents = Contents(self._history, self._lost, self._fenced | killed, self._orphaned)
        contents.check(deeds)
        for move in self._moves:
            contents.check_move(move)

    def _read_log(self) -> None:
        reached, writers = self._history.reached, dict[int, SessionId]()
        for entry in self._history.log:
            command, outcome = entry.command, entry.outcome
            if outcome == LEASED:
                reached["commands that met a lease"] += 1
                continue
            if command.session and self._logged.setdefault((command.session, command.request), entry) is not entry:
                reached["commands logged twice"] += 1
                continue
            reached["fenced commands"] += outcome == FENCED
            reached[type(command.operation).__name__] += 1
            if isinstance(command.operation, TakeLease) and isinstance(outcome, Done) and outcome.value:
                reached["write leases" if command.operation.writes else "read leases"] += 1
                writers |= {outcome.value: command.session} if command.operation.writes else {}
            elif isinstance(command.operation, RevokeLeases):
                for lease in writers.keys() & command.operation.ids:
                    self._fenced[writers[lease]].append(entry.moment)

    def _entry(self, deed: Deed) -> Entry | None:
        return self._logged.get((deed.session, deed.request)) if deed.request else None

    def _find_losses(self) -> None:
        """What was foreseen is logged in its order, and a kill takes an end of it; a fence is of one lease (ADR 21)."""
        last: dict[SessionId, tuple[Deed, int]] = {}
        gaps: dict[SessionId, tuple[Deed, int]] = {}  # the last that is lost, and when that was logged
        for deed in sorted((one for one in self._history.deeds if one.is_foreseen), key=lambda one: one.request):
            self._history.reached["changes foreseen"] += 1
            entry = self._entry(deed)
            if entry is None or isinstance(entry.outcome, Refused):
                self._lost[deed] = self._lost_until(deed, entry)
                gaps[deed.session] = deed, NEVER if entry is None else entry.moment
                continue
            before, moment = last.get(deed.session, (deed, 0))
            if entry.moment < moment:
                raise Forbidden(f"logged out of order: {before} and {deed}")
            last[deed.session] = deed, entry.moment
            gap, until = gaps.get(deed.session, (deed, 0))
            if until == NEVER:
                raise Forbidden(f"not prefix-closed: {gap} is lost, and {deed} is not")
            self._history.reached["changes that outlived a fenced one"] += deed.ended < until

    def _lost_until(self, deed: Deed, entry: Entry | None) -> int:
        if entry is None and deed.session in self._history.killed:
            self._history.reached["changes lost by a kill"] += 1
            return NEVER
        fenced = [moment for moment in self._fenced[deed.session] if entry is not None and moment < entry.moment]
        if not fenced:
            raise Forbidden(f"lost without a kill or a fence: {deed} came to {entry and entry.outcome}")
        return max(fenced[-1], deed.ended)

    def _is_misled(self, deed: Deed) -> bool:
        return any(
            lost.session == deed.session and lost.began < deed.ended and deed.began < until
            for lost, until in self._lost.items()
        )

    def _replay(self) -> None:
        model, start = Model(), Deed(SessionId(b""), "the making of the volume", (), 0, 0)
        for fact, value in model.facts.items():
            self._versions[fact].append((value, start))
        latest: dict[int, Deed] = {}  # of the changes of an inode so far, that which began last
        logged = ((self._entry(deed), deed) for deed in self._history.deeds if deed not in self._lost)
        for entry, deed in sorted(((one, deed) for one, deed in logged if one), key=lambda pair: pair[0].moment):
            came_to = entry.outcome.number if isinstance(entry.outcome, Refused) else 0
            if came_to == errno.ESTALE and deed.ended == NEVER:
                continue  # its session had gone on without it
            number = model.perform(entry.command.operation)
            if number != came_to or (deed.ended != NEVER and deed.errno != number):
                raise Forbidden(f"the model comes to errno {number}, the log to {came_to}: {deed}")
            for inode in model.concerned:
                later = latest.setdefault(inode, deed)
                if deed.ended < later.began and model.changed:
                    raise Forbidden(f"applied late: {deed} had returned before {later} began")
                latest[inode] = max(later, deed, key=lambda one: one.began)
            self._note_changes(deed, entry, model.changed)

    def _note_changes(self, deed: Deed, entry: Entry, changed: dict[Fact, Value]) -> None:
        if isinstance(move := deed.operation, Rename) and changed:
            name = ("entry", move.new_parent, move.new_name)
            replaces = any(value for value, _ in self._versions[name][-1:])
            self._moves.append(Move(deed, entry.moment, int(changed[name]), replaces))
        for fact, value in changed.items():
            self._versions[fact].append((value, deed))
            if fact[0] == "links" and not value:
                self._orphaned[fact[1]] = deed.began

    def _check_syncs(self) -> None:
        """Nothing that a mount has answered is only in its memory when an fsync has returned."""
        foreseen = [deed for deed in self._history.deeds if deed.is_foreseen]
        for sync in (deed for deed in self._history.deeds if deed.is_synced and deed.has_succeeded):
            self._history.reached["fsyncs"] += 1
            for deed in (one for one in foreseen if one.session == sync.session and one.ended < sync.began):
                entry = self._entry(deed)
                if entry is None or entry.moment > sync.ended:
                    raise Forbidden(f"not durable: {deed} was not in the log when {sync} returned")

    def _check_refusals(self) -> None:
        """What the log has not refused fails only for a directory that is removed, or on a mount that has losses."""
        for deed in self._history.deeds:
            if not deed.errno or deed.ended == NEVER or deed.request:
                continue
            is_removed = deed.errno == errno.ENOENT and self._orphaned.get(deed.numbers[0], NEVER) < deed.ended
            is_fenced = any(moment < deed.ended for moment in self._fenced[deed.session])
            if not (is_removed or is_fenced or self._is_misled(deed)):
                raise Forbidden(f"refused for no reason: {deed}")

    def _check_reports(self) -> None:
        """A mount that lives tells some program of each loss, at an inode that it concerns."""
        losses = [(deed.session, set(deed.numbers), deed.began, repr(deed)) for deed in self._lost]
        for (session, _), entry in self._logged.items():
            store = entry.command.operation
            if (
                isinstance(store, StoreData) and entry.outcome == FENCED and len(store.files) == 1
            ):  # else each goes again
                numbers = {file.number for file in store.files if file.inline} - self._orphaned.keys()
                losses += [(session, {number}, entry.moment, repr(store)) for number in numbers]
        told = [deed for deed in self._history.deeds if deed.errno == errno.EIO]
        for session, concerned, since, what in losses:
            if session in self._history.killed:
                continue
            if not any(one.session == session and one.ended > since and concerned & set(one.numbers) for one in told):
                raise Forbidden(f"not reported: {what}")
            self._history.reached["losses reported"] += 1

    def _check_answers(self, deeds: list[Deed]) -> None:
        """None is older than a change that had returned, or than what anybody had been shown."""
        shown: dict[Fact, list[tuple[int, Deed]]] = defaultdict(list)  # which version at least
        for deed in deeds:
            for fact, value in deed.seen.items():
                if fact[0] in Contents.FACTS:
                    continue
                versions = self._versions[fact]
                known = [(at, by) for at, (_, by) in enumerate(versions)] + shown[fact]
                least, by = max(
                    (one for one in known if one[1].ended < deed.began), key=lambda one: one[0], default=(-1, None)
                )
                if least < 0 and not value:
                    continue
                fits = (at for at, (it, by) in enumerate(versions) if it == value and by.began < deed.ended)
                version = next((at for at in fits if at >= least), None)
                if version is None:
                    raise Forbidden(f"stale or wrong: {deed} saw {fact} as {value!r}, after {by}")
                if version > least and versions[version][1].ended != NEVER:
                    shown[fact].append((version, deed))
