"""Plays many scenarios on one cluster, each with its own key, and has the model judge them.

Time decides only when an order is sent. The one exception is a job that is not at rest, and has logged nothing for `patience`.
"""

import itertools
import json
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Protocol

from .children import Children
from .effects import Effect, Effects
from .history import History, Violation, require
from .lifecycle import Lifecycle, Phase, State
from .limits import excesses, in_use, uses
from .paths import Paths
from .scenario import DEPLOY, KINDS, Json, Released, limited_steps, programs
from .spans import check_spans
from .steps import Steps

# So many scenarios play at once. Those that wait for the others do not count.
MAX_ACTIVE = 24
# In seconds: after how long without an event the driver asks whether a job is at rest. It doubles while nothing happens.
QUIET = 0.15
# A job that logs so many events between two orders is retried without end.
MAX_EVENTS = 1000
PRINTED_EVENTS = 150
# In seconds: how long a try under a limit is held at most. Its job may wait for the deployment, and that for the jobs in the queue.
MAX_LIMITED_HOLD = 0.5
# An operator cancels the waiting jobs of this kind at the end. Those of the others stay for an expiry or a `cancel`.
OPERATED_KIND = "compensated"
POSITIONS = itertools.count()


class Target(Protocol):
    """A cluster whose nodes run an interpreter."""

    # Whether no attempt can be cut off, other than by an order.
    is_undisturbed: bool
    # The time since which the wall clocks of all nodes agree, and have not stepped.
    clocks_agree_since: float

    def now(self) -> float: ...
    def load(self, key: str, programs: list[Json]) -> None: ...

    def send(self, key: str, kind: str, commands: list[str]) -> None:
        """Sends an order until it is committed. An event of the type `reply` then has the ledger.

        If the order is refused for a kept job, an event says so, and an order without commands takes its place.
        """

    def release(self, token: str) -> None:
        """Lets a held try continue."""

    def poll(self) -> list[Json]:
        """Lets a moment pass, and returns the new events."""

    def deploy(self) -> None:
        """Allows the deployment of release 2."""

    def is_deployed(self) -> bool:
        """Whether the deployment and all faults are over."""

    def is_disturbing(self) -> bool: ...

    def listed(self) -> dict[str, set[str]] | None:
        """The keys that an operator finds in the states `failed` and `unread`, if the target has that command."""

    def cancel_waiting_jobs(self, kind: str) -> None:
        """Runs an operator's plain `cancel`, if the target has that command."""

    def limits(self) -> list[Json] | None:
        """The `name` of each limit, and how many steps are `running` and `waiting`. None means that the caller must poll, and ask again."""


@dataclass(frozen=True)
class Rules:
    patience: float
    released: Released = field(default_factory=Released)


class Play:
    """One scenario, as a generator that the driver advances after each poll."""

    def __init__(self, key: str, scenario: Json, target: Target, rules: Rules) -> None:
        self.key, self.scenario, self.target, self.rules = key, scenario, target, rules
        self.events, self.ledger, self.held = list[Json](), list[str](), list[str]()
        self.has_reply, self.active_at = False, 0.0
        self.resting = list[State]()
        self.missing_credits = list[Effect]()
        self.orphans = list[str]()
        self.stopped_scopes = set[str | None]()
        self.violation: Violation | None = None
        self.has_deploy = any(order["do"] == DEPLOY for order in scenario["world"])
        self.awaits_deploy = False
        self.limited_steps = limited_steps(scenario)
        # When the held tries of these steps must continue.
        self.hold_deadlines = dict[str, float]()

    def observe(self, event: Json) -> None:
        if event["type"] == "reply":
            self.ledger, self.has_reply = event["ledger"], True
            return
        self.events.append(event | {"position": next(POSITIONS)})
        if event["type"] != "order":
            self.active_at = self.target.now()
        if event["type"] == "hold":
            self.held.append(event["token"])
            if any(each["type"] == "try" and each["token"] == event["token"] and each["name"] in self.limited_steps for each in self.events):
                self.hold_deadlines[event["token"]] = self.target.now() + MAX_LIMITED_HOLD

    def release_overdue_tries(self) -> None:
        for token in [token for token in self.held if self.hold_deadlines.get(token, math.inf) < self.target.now()]:
            self.held.remove(token)
            self.target.release(token)

    def send_unchecked(self, commands: list[str]) -> Iterator[None]:
        self.has_reply = False
        self.target.send(self.key, self.scenario["kind"], commands)
        while not self.has_reply:
            yield

    def send(self, commands: list[str]) -> Iterator[None]:
        earlier, released = self.ledger, self.rules.released
        yield from self.send_unchecked(commands)
        require(self.ledger[: len(earlier)] == earlier, "obligation", "the entity was erased")
        history = History(self.events, self.ledger)
        Paths(self.scenario, history, released).check()
        Steps(self.scenario, history, released).check(self.target.is_undisturbed)
        children = Children(self.scenario, history)
        children.check()
        if "SPANS" in os.environ:
            check_spans(history)
        effects = Effects(self.scenario, history, released)
        effects.check()
        self.stopped_scopes = effects.stopped_scopes()
        resting = Lifecycle(self.scenario, history, released).resting_states(self.stopped_scopes)
        self.missing_credits = effects.missing_credits()
        orphans = {state: children.orphans(state.scope) for state in resting if state.scope not in self.stopped_scopes - {None}}
        self.orphans = [name for names in orphans.values() for name in names]
        self.resting = [] if self.missing_credits else [state for state in resting if not orphans.get(state)]

    def await_trigger(self, when: int | str | None = None) -> Iterator[None]:
        """Returns at the trigger of an order, or when the job is at rest."""
        target, count = self.target, len(self.events)
        calm_since = asked_at = target.now()
        while self.ledger and not self.resting and not (when == "hold" and self.held):
            if isinstance(when, int) and len(self.events) >= count + when:
                return
            while self.held:
                target.release(self.held.pop())
            now = target.now()
            calm_since = now if target.is_disturbing() else calm_since
            is_overdue = now > max(calm_since, self.active_at) + self.rules.patience
            require(len(self.events) < count + MAX_EVENTS, "progress", f"the job is not at rest after {MAX_EVENTS} events")
            if is_overdue or now > max(self.active_at, asked_at) + max(QUIET, asked_at - self.active_at):
                yield from self.send([])
                asked_at = target.now()
                is_stuck = is_overdue and self.active_at < now and not self.resting
                require(not (is_stuck and self.missing_credits), "once", f"these messages or calls are lost: {self.missing_credits}")
                require(not (is_stuck and self.orphans), "children", f"these children were not aborted: {self.orphans}")
                require(not is_stuck, "progress", f"the job is not at rest, and has done nothing for {self.rules.patience:g} s without faults")
            else:
                yield

    def play_world(self) -> Iterator[None]:
        self.target.load(self.key, programs(self.scenario))
        for order in self.scenario["world"]:
            yield from self.await_trigger(order.get("when"))
            if order["do"] != DEPLOY:
                yield from self.send(order["do"])
                continue
            self.awaits_deploy = True
            while not self.target.is_deployed():
                yield
            self.awaits_deploy = self.has_deploy = False
            self.observe({"type": "upgraded"})
        # An `ensure` has no reply. So only the next order shows whether it has found a kept job, or has started one.
        if "ensure" in self.scenario["world"][-1]["do"]:
            yield from self.send([])
        yield from self.await_trigger()
        # Such a job is retried without end.
        if self.stopped_scopes:
            yield from self.send(["cancel"])
            yield from self.await_trigger()

    def check_listing(self, listed: dict[str, set[str]]) -> None:
        if self.resting and not any(state.has_job for state in self.resting):
            is_failed, is_unread = self.key in listed["failed"], self.key in listed["unread"]
            require(any(is_failed == (state.phase is Phase.KEPT) for state in self.resting), "obligation", f"listed as failed: {is_failed}")
            require(any(is_unread == bool(state.left) for state in self.resting), "conservation", f"listed as unread: {is_unread}")

    def expire_running_job(self) -> Iterator[None]:
        """The expiry erases the ledger in the end, so the model judges nothing after it."""
        ledger, deadline = self.ledger, self.target.now() + self.rules.patience
        count = len(History(self.events, ledger).events)
        yield from self.send_unchecked(["expire"])
        while not any(event["type"] == "begun" for event in self.events[count:]):
            require(self.target.now() < deadline, "obligation", "the entity has expired, but the handler of the job's failure has not run")
            yield
        yield from self.send_unchecked(["cancel"])
        self.events, self.ledger = self.events[:count], ledger

    def wind_up(self, listed: dict[str, set[str]] | None) -> Iterator[None]:
        """Shows whether the job was kept, and where each signal is."""
        if listed is not None:
            self.check_listing(listed)
        # The operator may have cancelled the job, or a crash may have ended its rest.
        is_operated = listed is not None and self.scenario["kind"] == OPERATED_KIND
        if (is_operated or self.scenario.get("expires")) and any(state.has_job for state in self.resting):
            yield from self.send([])
            yield from self.await_trigger()
        if self.scenario.get("expires"):
            kind = KINDS[self.scenario["kind"]]
            # If a crash has cut off a try that hangs, the next one may end the job at any time.
            may_end = any(call.steps for state in self.resting for call in state.pending)
            if kind.handles_failures and not may_end and all(state.phase is Phase.RUNNING and state.run for state in self.resting):
                yield from self.expire_running_job()
                return
            if all(state.phase is Phase.KEPT or (state.phase is Phase.ABSENT and state.left) for state in self.resting) and not kind.handles_unread:
                yield from self.send(["expire"])
                yield from self.send(["persist"])
        has_ended = all(state.phase is Phase.ABSENT for state in self.resting)
        for commands in [["resume", "take"]] if has_ended else [["resume"], ["cancel"], ["take"]]:
            yield from self.send(commands)
            yield from self.await_trigger()

    def report(self) -> str:
        lines = []
        for at, event in list(enumerate(self.events))[:PRINTED_EVENTS]:
            fields = {field: value for field, value in event.items() if field not in ("key", "type", "attempt", "position", "time")}
            fields |= {"operation": event["operation"]["name"]} if "operation" in event else {}
            remark = " (not committed)" * ("entry" in event and event["entry"] not in self.ledger)
            lines.append(f"{at:4} {event.get('attempt', '-'):>12} {event['type']:<9} {json.dumps(fields)}{remark}")
        return "\n".join([*lines, str(self.violation)])


def _poll(target: Target, plays: dict[str, Play]) -> None:
    for play in plays.values():
        play.release_overdue_tries()
    for event in target.poll():
        if not plays[event["key"]].violation:
            plays[event["key"]].observe(event)


def _run(target: Target, plays: dict[str, Play], scripts: dict[Play, Iterator[None]]) -> None:
    waiting, running = list(scripts), list[Play]()
    while waiting or running:
        while waiting and sum(not play.awaits_deploy for play in running) < MAX_ACTIVE:
            running.append(waiting.pop(0))
        for play in list(running):
            try:
                next(scripts[play])
            except StopIteration:
                running.remove(play)
            except Violation as violation:
                play.violation = violation
                running.remove(play)
                # A job that is retried without end would slow down the others.
                target.send(play.key, play.scenario["kind"], ["cancel"])
        if all(play.awaits_deploy or not play.has_deploy for play in waiting + running):
            target.deploy()
        _poll(target, plays)


def _await_calm(target: Target) -> Iterator[None]:
    while not target.is_deployed():
        yield


def _check_places(target: Target, plays: dict[str, Play], rules: Rules, has_jobs: bool) -> None:
    """Its violation belongs to no single scenario, so it is raised."""
    if not any(play.limited_steps for play in plays.values()) or any(play.violation for play in plays.values()):
        return
    deadline, busy = target.now() + rules.patience, None
    # The model may take a job for resting before its last commit, so one listing proves nothing.
    while (statuses := target.limits()) is None or (busy := in_use(statuses, has_jobs)):
        require(target.now() < deadline, "places", f"all jobs {'rest' if has_jobs else 'have ended'}, but these limits are in use: {busy}")
        _poll(target, plays)


def _check_limits(target: Target, plays: dict[str, Play]) -> None:
    judged = (play for play in plays.values() if play.limited_steps and not play.violation)
    all_uses = [use for play in judged for use in uses(play.key, History(play.events, play.ledger))]
    for key, violation in excesses(all_uses, target.clocks_agree_since):
        plays[key].violation = violation


def play_all(target: Target, scenarios: list[Json], rules: Rules) -> list[Play]:
    plays = {f"k{number}": Play(f"k{number}", scenario, target, rules) for number, scenario in enumerate(scenarios)}
    # The deployment waits for the first ones, and then hits the others in the middle.
    ordered = sorted(plays.values(), key=lambda play: not play.has_deploy)
    _run(target, plays, {play: play.play_world() for play in ordered})
    _run(target, plays, {ordered[0]: _await_calm(target)})
    _check_places(target, plays, rules, has_jobs=True)
    listed = target.listed()
    if listed is not None:
        for play in (play for play in ordered if play.scenario["kind"] == OPERATED_KIND):
            play.observe({"type": "operator"})
        target.cancel_waiting_jobs(OPERATED_KIND)
    _run(target, plays, {play: play.wind_up(listed) for play in ordered if not play.violation})
    _check_limits(target, plays)
    _check_places(target, plays, rules, has_jobs=False)
    return list(plays.values())
