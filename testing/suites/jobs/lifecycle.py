"""The model of a job's phases, waits and mailbox: the table of states in docs/internals/steps.md, and the rules W2, W4, W5, W8, W9 and W14 to W16.

No event shows when a wait is decided, or when a job fails or ends. So the model follows all states that the events so far allow.
It reports a violation when none is left.
"""

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from .history import Attempt, Call, History, Violation
from .scenario import ENDLESS, KINDS, WAITS, Json, Released

# The events that concern this model, apart from those of waits.
TYPES = ("order", "refused", "operator", "upgraded", "unread", "open", "restart", "write", "effect", "raise", "return")


class Phase(enum.Enum):
    ABSENT = "absent"
    RUNNING = "running"
    COMPENSATING = "compensating"
    KEPT = "kept"


class Table(NamedTuple):
    """What the table of states depends on."""

    # The answers that are possible to whether a start has a running job compensated.
    compensates: set[bool]
    # Whether the last release may own the entity. It lets a start discard a kept job.
    is_old: bool


class Signal(NamedTuple):
    """A signal or an event. Their names differ."""

    name: str
    value: str


Mailbox = tuple[Signal, ...]


class Decision(NamedTuple):
    scope: str | None
    name: str
    # Tells the waits for one event apart.
    number: int
    # None is a timeout.
    winner: str | None
    # Only signals and events have one.
    value: str | None = None


@dataclass(frozen=True)
class State:
    phase: Phase = Phase.ABSENT
    # The scopes of the job and of the handler of its failure, once they have committed their first update.
    run: str | None = None
    failure: str | None = None
    is_exhausted: bool = False
    # Whether a start has made the job fail.
    is_replaced: bool = False
    mailbox: Mailbox = ()
    successor: Mailbox | None = None
    # The events for which a wait has timed out, and the values of those that then came together with `ensure`.
    idle: frozenset[str] = frozenset()
    late: frozenset[str] = frozenset()
    # The waits that may be decided now, and the ways in which the present phase may end now.
    pending: frozenset[Call] = frozenset()
    endings: frozenset[str] = frozenset()
    # These two outlast the job: the values of its unread signals, and the outcomes of all waits.
    left: frozenset[str] = frozenset()
    decisions: frozenset[Decision] = frozenset()

    @property
    def scope(self) -> str | None:
        return {Phase.RUNNING: self.run, Phase.COMPENSATING: self.failure}.get(self.phase)

    @property
    def has_job(self) -> bool:
        return self.phase in (Phase.RUNNING, Phase.COMPENSATING)

    def enter(self, phase: Phase) -> "State":
        return replace(self, phase=phase, failure=None, is_replaced=False, pending=frozenset(), endings=frozenset())

    def leave(self, signals: Iterable[Signal] | None) -> "State":
        return replace(self, left=self.left | {signal.value for signal in signals or ()})

    def anew(self, phase: Phase, mailbox: Mailbox = ()) -> "State":
        """Replaces the job. All signals that the next one does not get are left."""
        unread = {*self.mailbox, *(self.successor or ())} - {*mailbox}
        return State(phase, mailbox=mailbox, left=self.leave(unread).left, decisions=self.decisions)

    def own_decisions(self) -> list[Decision]:
        return [decision for decision in self.decisions if decision.scope in (self.run, self.failure)]

    def __str__(self) -> str:
        successor = "" if self.successor is None else f", with a successor for {[*map(tuple, self.successor)]}"
        return f"{self.phase.value} {self.scope or ''}, mailbox {[*map(tuple, self.mailbox)]}{successor}, left {sorted(self.left)}"


def _identity(call: Call) -> tuple[str | None, str, int]:
    return call.attempt.scope, call.name, call.use if call.operation["op"] == "event" else 0


def _sources(call: Call, sort: str) -> list[str]:
    """The names of the signals, or of the events, that a wait takes."""
    return [call.name] if call.operation["op"] == {"signals": "wait", "events": "event"}[sort] else call.operation.get(sort, [])


def _decide(state: State, call: Call) -> Iterator[State]:
    """The states that can follow from a pending wait."""
    identity, signals, events = _identity(call), _sources(call, "signals"), _sources(call, "events")
    if any(decision[:3] == identity for decision in state.decisions):
        return

    def won(by: State, winner: str | None, value: str | None = None) -> State:
        return replace(by, decisions=by.decisions | {Decision(*identity, winner, value)})

    if received := [decision for decision in state.own_decisions() if decision.winner in signals]:
        yield from (won(state, decision.winner, decision.value) for decision in received)
    elif oldest := next((signal for signal in state.mailbox if signal.name in signals + events), None):
        yield won(replace(state, mailbox=tuple(signal for signal in state.mailbox if signal != oldest)), *oldest)
    elif "timeout" in call.operation:
        yield won(replace(state, idle=state.idle | {*events}), None)
    # The models of steps and of children check that the winner has returned.
    yield from (won(state, step["name"]) for step in call.steps + call.children)


def _send(state: State, signal: Signal, is_event: bool, is_ensured: bool) -> Iterator[tuple[State, bool]]:
    def repeats(mailbox: Mailbox) -> bool:
        return not is_event and any(other.name == signal.name for other in mailbox)

    is_over = not is_event and any(signal.name in (decision.name, decision.winner) for decision in state.own_decisions())
    is_acceptable = not is_over and not repeats(state.mailbox)
    accepted = replace(state, mailbox=(*state.mailbox, signal))
    if state.phase is Phase.RUNNING and is_acceptable:
        yield replace(accepted, late=state.late | {signal.value}) if is_ensured and signal.name in state.idle else accepted, True
        return
    if state.phase is Phase.COMPENSATING:
        # The handler's wait may or may not have reached the owner yet.
        if is_acceptable and any(signal.name in _sources(call, "events" if is_event else "signals") for call in state.pending):
            yield accepted, True
        if state.successor is not None and not repeats(state.successor):
            yield replace(state, successor=(*state.successor, signal)), True
            return
    yield state, False


def _obey(state: State, command: str, value: str, is_ensured: bool, table: Table) -> Iterator[tuple[State, object]]:
    """The table of states. Yields each state that can follow, with the command's reply."""
    verb, _, name = command.partition(" ")
    match verb, state.phase:
        case "signal" | "event", _:
            yield from _send(state, Signal(name, value), verb == "event", is_ensured)
        case "start", Phase.COMPENSATING:
            yield replace(state.leave(state.successor), successor=()), None
        case "ensure", Phase.COMPENSATING:
            yield replace(state, successor=state.successor or ()), None
        case "ensure", Phase.RUNNING:
            yield state, None
        case "start", Phase.RUNNING:
            if True in table.compensates:
                yield replace(state.enter(Phase.COMPENSATING), is_exhausted=False, is_replaced=True, successor=()), None
            # A job that has stored nothing owes nothing.
            if False in table.compensates or state.run is None:
                yield state.anew(Phase.RUNNING), None
        case "start" | "ensure", Phase.KEPT:
            if verb == "ensure":
                yield state, None
            if table.is_old:
                yield state.anew(Phase.RUNNING), None
        case "start" | "ensure", _:
            yield state.anew(Phase.RUNNING), None
        case "expire" | "persist", _:
            yield state, None
        case "abort", Phase.RUNNING:
            yield replace(state.enter(Phase.COMPENSATING), is_exhausted=False), None
        case "abort", _:
            yield replace(state.leave(state.successor), successor=None), None
        case "cancel", _:
            yield state.anew(Phase.ABSENT), None
        case "resume", Phase.KEPT:
            yield state.enter(Phase.RUNNING), True
        case "resume", _:
            yield state, False
        case "take", Phase.KEPT:
            yield replace(state, left=frozenset(), mailbox=()), sorted(state.leave(state.mailbox).left)
        case "take", _:
            yield replace(state, left=frozenset()), sorted(state.left)
        case _:
            raise ValueError(f"there is no command {command!r}")


class Lifecycle:
    def __init__(self, scenario: Json, history: History, released: Released) -> None:
        self.scenario, self.kind, self.history = scenario, KINDS[scenario["kind"]], history
        self.compensates = self.kind.handles_failures and not scenario.get("foreign")
        # Only today's SDKs tell the owner that their kind has a handler.
        self.table = Table({self.kind.handles_failures, self.kind.handles_failures and not released.sdk}, released.owner)
        self.is_operated = False
        self.states = {State()}
        for event in history.in_commit_order():
            if event["type"] in TYPES or self._is_of_wait(event) or self._is_unawaited(event):
                before = self._closure()
                self.is_operated = event["type"] == "operator" or (self.is_operated and event["type"] != "order")
                self.table = self.table._replace(is_old=self.table.is_old and event["type"] != "upgraded")
                self.states = {after for state in before for after in self._apply(state, event)}
                if not self.states:
                    raise Violation(self._rule(event, before), f"event {event['at']} is impossible in these states: {sorted({*map(str, before)})}")

    def _is_of_wait(self, event: Json) -> bool:
        return event["type"] in ("call", "outcome") and self.history.call_at[event["at"]].operation["op"] in WAITS

    def _is_unawaited(self, event: Json) -> bool:
        return event["type"] == "call" and bool(event["operation"].get("unawaited"))

    def _rule(self, event: Json, states: set[State]) -> str:
        if event["type"] in ("call", "outcome"):
            return "waits"
        if event["type"] == "unread" or "take" in event.get("do", ()):
            return "conservation"
        return "obligation" if all(state.phase in (Phase.COMPENSATING, Phase.KEPT) for state in states) else "states"

    def _closure(self) -> set[State]:
        found, unvisited = set(self.states), list(self.states)
        while unvisited:
            following = set(self._unseen(unvisited.pop())) - found
            found |= following
            unvisited += following
        return found

    def _unseen(self, state: State) -> Iterator[State]:
        """The commits that can happen without an event."""
        # A job that is retried calls the same wait in each attempt.
        for call in {(_identity(call), call.attempt.release): call for call in state.pending}.values():
            yield from _decide(state, call)
        if "return" in state.endings or (state.phase is Phase.COMPENSATING and not self.compensates):
            yield from self._end(state)
        if state.phase is Phase.RUNNING:
            if "give up" in state.endings or self.is_operated:
                yield replace(state.enter(Phase.COMPENSATING), is_exhausted=False)
            # A crash uses up an attempt too, and leaves no event.
            if "exhaust" in state.endings or "attempts" in self.scenario:
                yield replace(state.enter(Phase.COMPENSATING), is_exhausted=True)

    def _end(self, state: State) -> Iterator[State]:
        if state.phase is Phase.RUNNING:
            is_wanted = any(signal.value in state.late for signal in state.mailbox)
            yield state.anew(Phase.RUNNING, state.mailbox) if is_wanted else state.anew(Phase.ABSENT)
            return
        is_kept = not state.is_replaced and (self.scenario.get("keeps") if self.compensates else state.is_exhausted)
        if is_kept:
            yield replace(state.leave(state.successor).enter(Phase.KEPT), successor=None)
        if not is_kept or (self.table.is_old and (state.successor is not None or self.scenario.get("foreign"))):
            yield state.anew(Phase.ABSENT) if state.successor is None else state.anew(Phase.RUNNING, state.successor)

    def _apply(self, state: State, event: Json) -> Iterator[State]:
        if event["type"] == "order":
            yield from self._order(state, event)
        elif event["type"] in ("operator", "upgraded"):
            yield state
        # What the transaction has seen may not have been durable, so this rules out no state.
        elif event["type"] == "refused":
            if any(each.phase is Phase.KEPT for each in self._closure()):
                yield state
        elif event["type"] == "unread":
            if event["value"] in state.left:
                yield replace(state, left=state.left - {event["value"]})
        elif event["type"] == "open":
            if state.scope is None and state.phase is (Phase.COMPENSATING if event["is_failure"] else Phase.RUNNING):
                yield replace(state, failure=event["entry"]) if event["is_failure"] else replace(state, run=event["entry"])
        elif event["type"] == "outcome":
            yield from self._outcome(state, self.history.call_at[event["at"]], event)
        elif state.scope == self.history.attempts[event["attempt"]].scope:
            yield from self._act(state, event)
        # An attempt that has been replaced may still log events, but commits nothing (E19).
        elif "entry" not in event:
            yield state

    def _order(self, state: State, event: Json) -> set[State]:
        states = {state} if state.has_job == event["has_job"] else set()
        for index, (command, reply) in enumerate(zip(event["do"], event["replies"], strict=True)):
            outcomes = (outcome for each in states for outcome in _obey(each, command, f"{event['entry']}.{index}", "ensure" in event["do"][:index], self.table))
            states = {after for after, expected in outcomes if expected == (sorted(reply) if command == "take" else reply)}
        # W16: the first unread signal of a name wakes the job, so the waits of older code no longer explain why it rests.
        if state.phase is Phase.RUNNING:
            awake = frozenset(call for call in state.pending if call.attempt.release >= event["release"])
            unread = {signal.name for signal in state.mailbox}
            return {replace(each, pending=each.pending & awake) if {signal.name for signal in each.mailbox} - unread else each for each in states}
        return states

    def _outcome(self, state: State, call: Call, event: Json) -> Iterator[State]:
        winner = event.get("winner")
        value = None if any(step["name"] == winner for step in call.steps + call.children) else event.get("value")
        if "error" in event or Decision(*_identity(call), winner, value) in state.decisions:
            yield replace(state, pending=state.pending - {call})

    def _act(self, state: State, event: Json) -> Iterator[State]:
        """Applies an event of the current scope."""
        match event["type"]:
            # No event shows that the error of such a step has ended the attempt.
            case "call" if self._is_unawaited(event):
                yield replace(state, endings=state.endings | {"exhaust"}) if self._may_exhaust(event) else state
            case "call":
                yield replace(state, pending=state.pending | {self.history.call_at[event["at"]]})
            case "restart":
                yield state.anew(Phase.RUNNING, state.mailbox if state.successor is None else state.successor)
            # In the SDKs, the handler's last changes are committed with its end.
            case "return" if "entry" in event:
                yield from self._end(state)
            case "return":
                yield replace(state, endings=state.endings | {"return"})
            case "raise" if event["gives_up"]:
                yield replace(state, endings=state.endings | {"give up"})
            case "raise" if event["name"] and self._may_exhaust(event):
                yield replace(state, endings=state.endings | {"exhaust"})
            case _:
                yield state

    def _may_exhaust(self, event: Json) -> bool:
        """Whether the error of this event's call may make the job fail for good."""
        call = self.history.call_at[event["at"]]
        return any("attempts" in step for step in call.steps) or self.history.may_have_acted_on(call)

    def _blocks(self, state: State, call: Call) -> bool:
        """Whether nothing but a further order can end this wait."""
        hanging = {each.step["name"] for each in call.tries if each.how == "hang" and "timeout" not in each.step}
        hanging |= {child["name"] for child in call.children if child.get("end") in ENDLESS}
        is_open = not any(decision[:3] == _identity(call) for decision in state.decisions)
        winners = {decision.winner for after in _decide(state, call) for decision in after.decisions - state.decisions}
        return is_open and winners <= hanging

    def _rests(self, state: State, attempt: Attempt) -> bool:
        """Whether all branches of the attempt are blocked by waits."""
        unfinished = (call for call in attempt.calls if not (call.outcome or call.operation.get("unawaited")))
        return all(call in state.pending and self._blocks(state, call) for call in unfinished)

    def resting_states(self, stopped_scopes: set[str | None]) -> list[State]:
        """The possible states in which nothing has to happen."""
        handed_back = (state for state in self.states if not (self.kind.handles_unread and state.left))
        return [state for state in handed_back if not state.has_job or state.scope in stopped_scopes - {None} or any(self._blocks(state, call) and self._rests(state, call.attempt) for call in state.pending)]
