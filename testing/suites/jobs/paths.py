"""The model of the promise that all attempts of a job take one path.

A path depends on what the job reads, on the order of its outcomes, and on the errors that it handles.
An attempt that has no effect may see anything. So the model compares only what attempts have seen before one of their *acts*.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import combinations

from .history import Attempt, Call, History, require
from .scenario import MIGRATED, Json, Released, all_operations, operations

# The name of an operation, and how often its attempt has read under that name before.
Read = tuple[str, int]


class Paths:
    def __init__(self, scenario: Json, history: History, released: Released) -> None:
        self.history, self.has_old_sdk = history, released.sdk
        self.has_threads = scenario.get("variant") == "threads"
        everything = all_operations(scenario)
        is_edited = any("only" in each for each in everything)
        self.in_branches = {inner.get("name") for each in everything for branch in each.get("branches", []) for inner in operations(branch)}
        scopes = history.new_scopes(released)
        self.acts = dict[Attempt, list[int]]()
        for attempt in history.attempts.values():
            # Edited code has another path.
            if attempt.scope in scopes and not (is_edited and any(other.release != attempt.release for other in history.predecessors(attempt))):
                self.acts[attempt] = history.acts(attempt)

    def check(self) -> None:
        self.check_reads()
        if self.has_old_sdk:
            return
        self.check_raised_errors()
        # The threads of two branches log their outcomes in any order.
        if not self.has_threads:
            self.check_orders()

    def _has_acted(self, attempt: Attempt, at: int) -> bool:
        return any(act >= at for act in self.acts[attempt])

    def _pairs(self) -> Iterator[tuple[Attempt, Attempt]]:
        """The attempts that have acted in the same scope."""
        return ((first, second) for first, second in combinations(filter(self.acts.get, self.acts), 2) if first.scope == second.scope)

    def _reads(self, attempt: Attempt) -> dict[Read, Json]:
        """The events that have read a counter, each with `value`."""
        reads, uses = dict[Read, Json](), Counter[str]()
        for event in attempt.events:
            # From here on, the job's own code is a parallel branch.
            if event["type"] == "call" and event["operation"].get("unawaited"):
                break
            if event["type"] == "effect" and event["operation"].get("how") == "add":
                event = event | {"type": "read", "name": event["operation"]["name"], "value": event["count"]}
            if event["type"] == "read":
                reads[event["name"], uses[event["name"]]] = event
                uses[event["name"]] += 1
        return reads

    def check_reads(self) -> None:
        """A replay gets the same values. Any other read gets the present one, so that a job can poll."""
        seen = {attempt: self._reads(attempt) for attempt in self.acts}
        used = {attempt: {read: event for read, event in reads.items() if self._has_acted(attempt, event["at"])} for attempt, reads in seen.items()}
        for first, second in self._pairs():
            for read in used[first].keys() & used[second].keys():
                one, other = used[first][read], used[second][read]
                require(one["value"] == other["value"], "reads", f"{read[0]} has read {one['value']} in event {one['at']}, and {other['value']} in event {other['at']}")
        for attempt, reads in used.items():
            earlier = self.history.predecessors(attempt)
            for read, event in reads.items():
                is_replayed = any(read in seen[other] and seen[other][read]["value"] == event["value"] for other in earlier)
                require(is_replayed or event["value"] >= self._count_before(attempt, event), "reads", f"event {event['at']} has read an outdated value")

    def _count_before(self, attempt: Attempt, read: Json) -> int:
        """What the counter of a read had certainly reached when its attempt began."""
        committed = [event for event in self.history.committed if event["at"] < attempt.start]
        # The last one may still have been under way.
        return sum("count" in event and self.history.counter(event) == self.history.counter(read) for event in committed[:-1])

    def _order(self, attempt: Attempt) -> list[tuple[str, object]]:
        """The outcomes that the attempt has had before its last act. A step's outcome is told by its try, and that of a wait by its number."""
        order = list[tuple[str, object]]()
        for event in attempt.events:
            if event["type"] == "outcome" and self._has_acted(attempt, event["at"]):
                call, token = self.history.call_at[event["at"]], (event.get("error") or event.get("value") or "").partition(MIGRATED)[0]
                if token in self.history.tries or not (call.steps or "error" in event):
                    order.append((call.name, token if call.steps else call.use))
        return order

    def check_orders(self) -> None:
        orders = {attempt: self._order(attempt) for attempt in self.acts}
        for first, second in self._pairs():
            one, other = ([name for name, mark in orders[own] if (name, mark) in orders[peer]] for own, peer in ((first, second), (second, first)))
            require(one == other, "order", f"the attempt from event {first.start} has had the outcomes {one}, and that from event {second.start} {other}")

    def check_raised_errors(self) -> None:
        """A step does not run again once the job has acted on its error, even if the job then raises that error."""
        handlers = {event["entry"] for event in self.history.of_type("open") if event["is_failure"]}
        for event in self.history.of_type("raise"):
            call = self.history.call_at.get(event["at"])
            # The handler of a failure cannot fail for good, so its steps run again.
            if not call or not call.outcome or call.attempt not in self.acts or call.attempt.scope in handlers:
                continue
            # In a branch, the act may be that of a sibling.
            acts = (self.history.events[at] for at in self.acts[call.attempt] if at > call.outcome["at"])
            if not any(act["operation"]["name"] not in (call.name, *self.in_branches) for act in acts):
                continue
            for later in (each for attempt in self.acts if attempt.scope == call.attempt.scope for each in attempt.calls):
                if later.at > event["at"] and (later.name, later.use) == (call.name, call.use) and not self._is_reopened(call, later):
                    require(not later.tries, "raised", f"{call.name} has run again, although the job has acted on its error before event {event['at']}")

    def _is_reopened(self, call: Call, later: Call) -> bool:
        """Whether the job was resumed between the two, and other steps may have been running when the first one failed."""
        has_siblings = call.name in self.in_branches or len(call.steps) > 1 or any(not each.outcome for each in call.attempt.calls)
        has_losers = any(each.operation.get("steps") for each in call.attempt.calls if each.at < call.at)
        orders = (event for event in self.history.of_type("order") if call.at < event["at"] < later.at)
        return (has_siblings or has_losers) and any("resume" in order["do"] for order in orders)
