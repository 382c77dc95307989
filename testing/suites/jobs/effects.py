"""The model of the promise that a job takes effect as if it had run once, from its first line to its last.

It judges what a job does outside its steps, the steps that it does not await, and the operations that a release has edited.
The model of steps finds a change that overwrites another.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from .history import Attempt, History, require
from .scenario import KINDS, Json, Released, all_operations

# A scope, and the name of an operation.
Effect = tuple[str | None, str]


class Effects:
    def __init__(self, scenario: Json, history: History, released: Released) -> None:
        self.history = history
        self.is_unversioned = scenario.get("variant") == "unversioned"
        self.marks_steps = KINDS[scenario["kind"]].marks_steps
        self.has_effects = any(each["op"] in ("effect", "rewrite") for each in all_operations(scenario))
        self.scopes = history.new_scopes(released)
        self.events = [event for event in history.of_type("effect") if self._effect(event)[0] in self.scopes]
        self.changes = Counter(self._effect(event) for event in history.committed if event["type"] == "effect")
        # None if the last order has not reached the bank.
        credits = history.events[-1].get("credits")
        self.credits = None if credits is None else Counter[Effect]((scope, name) for scope, name in map(str.split, credits))

    def _effect(self, event: Json) -> Effect:
        return self.history.attempts[event["attempt"]].scope, event["operation"]["name"]

    def check(self) -> None:
        for (scope, name), count in (self.changes + (self.credits or Counter())).items():
            require(count == 1 or scope not in self.scopes, "once", f"{name} has taken effect {count} times in {scope}")
        for event in self._due():
            require("entry" not in event or self._effect(event) in self.changes, "once", f"the job has gone on, but the change of event {event['at']} is lost")
        self.check_unawaited_steps()
        self.check_edits()

    def _due(self) -> Iterator[Json]:
        """The effects that their attempts have certainly committed, or found committed."""
        for event in self.events:
            operation, attempt = event["operation"], self.history.attempts[event["attempt"]]
            # Until such an attempt reaches its position, its commits are discarded. It stops if it does not get there (W26).
            if self.is_unversioned and self._unreached(attempt):
                continue
            later = [other for other in attempt.events if other["at"] > event["at"]]
            is_done = any(other["type"] == "done" and other["name"] == operation["name"] for other in later)
            has_ended = any(other["type"] == "return" and other.get("entry") in self.history.entries for other in later)
            calls = (call for call in attempt.calls if call.at > event["at"] and not call.operation.get("unawaited"))
            has_gone_on = any(each.step["op"] == "step" for call in calls for each in call.tries)
            # A job that is beyond the place of a new effect does not go back for it.
            # One that a release has moved must not be lost, unless the job stops.
            if (has_ended or has_gone_on) if "edit" in operation else (is_done or has_ended or has_gone_on) and "only" not in operation:
                yield event

    def missing_credits(self) -> list[Effect]:
        """The messages and calls that have yet to take effect."""
        return [self._effect(event) for event in self._due() if "entry" not in event and self._effect(event) not in (self.credits or ())]

    def check_unawaited_steps(self) -> None:
        for event in self.history.committed:
            if event["type"] != "return":
                continue
            attempt = self.history.attempts[event["attempt"]]
            returned = {each.call.name for each in self.history.tries.values() if each.call.attempt.scope == attempt.scope and each.how == "return"}
            for call in attempt.calls:
                has_failed = call.operation.get("unawaited") and not call.outcome and call.name not in returned
                require(not has_failed, "unobserved", f"the job has ended, although {call.name} has no result and nothing has got its error")

    def check_edits(self) -> None:
        """An operation that has yielded a value does not run again in its other form."""
        calls = [call for attempt in self.history.attempts.values() for call in attempt.calls if "edit" in call.operation]
        for first in calls:
            if not first.outcome or (value := first.outcome.get("value")) is None:
                continue
            for second in calls:
                is_same = (first.attempt.scope, first.operation["edit"]) == (second.attempt.scope, second.operation["edit"])
                if is_same and second.at > first.outcome["at"] and second.operation["only"] != first.operation["only"]:
                    require(not second.tries, "edits", f"{second.name} has repeated the action of {first.name}")
                    other = (second.outcome or {}).get("value")
                    require(other in (None, value), "edits", f"{second.name} has taken {other}, in a round that has had {value}")

    def _unreached(self, attempt: Attempt) -> set[tuple[str, int]]:
        """The operations that the other release has called before this attempt, and this attempt has not."""
        older = (other for other in self.history.predecessors(attempt) if other.release != attempt.release)
        return {(call.name, call.use) for other in older for call in other.calls} - {(call.name, call.use) for call in attempt.calls}

    def _unstored(self, older: list[Attempt], unreached: set[tuple[str, int]]) -> set[tuple[str, int]]:
        """The calls that may have been cut off before their first commit, while the position was an operation that is now unreached."""
        calls = [call for other in older for call in other.calls]
        # An update runs its action before any commit, and so may a step without a mark.
        stored = {(call.name, call.use) for call in calls if call.outcome or (self.marks_steps and any(each.step["op"] == "step" for each in call.tries))}
        pairs = (pair for other in older for pair in pairwise((call.name, call.use) for call in other.calls))
        return {call for previous, call in pairs if previous in unreached} - stored

    def _moved(self, attempt: Attempt) -> set[str]:
        """The attempt's effects that the other release has in another place."""
        return {event["operation"]["name"] for event in attempt.events if event["type"] == "effect" and "edit" in event["operation"]}

    def _may_stop_at_an_edit(self, attempt: Attempt) -> bool:
        """W26: whether the attempt has come to something new or to its end, before an operation that the other release has called."""
        older = [other for other in self.history.predecessors(attempt) if other.release != attempt.release]
        others = [call for other in older for call in other.calls]
        if self._moved(attempt) != {name for other in older for name in self._moved(other)} and others:
            return True
        if not (unreached := self._unreached(attempt)):
            return False
        known = {(call.name, call.use) for call in others} - self._unstored(older, unreached)
        new = [call for call in attempt.calls if not call.outcome and not call.tries and (call.name, call.use) not in known]
        has_ended = any(event["type"] in ("return", "raise") for event in attempt.events)
        if self.is_unversioned:
            return bool(new) or has_ended
        # A wait may have taken an event although its attempt has logged no outcome.
        if all(any(call.operation["op"] == "event" or call.operation.get("events") for call in calls) for calls in (new, others)):
            return True
        # A higher version does not help if the other release has used the entity outside steps. The entry of its end counts too.
        has_used_entity = self.has_effects or any(event["type"] == "return" for other in older for event in other.events)
        return (bool(new) or has_ended) and has_used_entity

    def _has_conflict(self, attempt: Attempt) -> bool:
        """W25: whether the attempt stores its copy of the value, although the handler of the job's failure has changed the same field."""
        rewrites = [event for event in self.events if event["operation"]["op"] == "rewrite" and "row" not in event["operation"]]
        own = [self._effect(event) for event in rewrites if self.history.attempts[event["attempt"]] is attempt]
        start = min((other.start for other in self.history.attempts.values() if other.scope == attempt.scope), default=0)
        others = [event for event in rewrites if event["at"] > start and self._effect(event)[0] != attempt.scope]
        return any(effect not in self.changes for effect in own) and any(event["entry"] in self.history.entries for event in others)

    def stopped_scopes(self) -> set[str | None]:
        """The scopes that stop with a loud error in each attempt. One attempt may only have been cut off, and the last may still be on its way."""
        latest = list(self.history.attempts.values())[-3:]
        stops = Counter(attempt.scope for attempt in latest if self._may_stop_at_an_edit(attempt) or self._has_conflict(attempt))
        return {scope for scope, count in stops.items() if count > 1}
