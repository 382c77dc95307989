"""The model of children: rules W34 and W35. A child gets its parent's scope and its own name as its argument, and returns a new token."""

from collections import defaultdict

from .history import Call, History, require
from .scenario import ENDLESS, Json, all_operations, operations

# The value that an interpreter logs when it has handled the failure of a child.
FAILED = "failed"


class Children:
    def __init__(self, scenario: Json, history: History) -> None:
        # Here the owner may not learn that the job has handled the error of a race.
        blocks = [scenario.get("failed", []), *(branch for each in all_operations(scenario) for branch in each.get("branches", []))]
        self.unmarked_races = {each["name"] for block in blocks for each in operations(block) if each["op"] == "race"}
        orders = history.of_type("order")
        self.resumes = [order["at"] for order in orders if ("resume", True) in zip(order["do"], order["replies"], strict=True)]
        # By scope and name: the position at which each token was first logged.
        self.started = defaultdict[tuple[str | None, str], dict[str, int]](dict)
        for event in history.of_type("child"):
            self.started[event["scope"], event["name"]].setdefault(event["token"], event["at"])
        self.undone = {event["token"]: event["at"] for event in reversed(history.of_type("undone"))}
        self.calls = defaultdict[tuple[str | None, str], list[tuple[Call, Json]]](list)
        for attempt in history.attempts.values():
            for call in attempt.calls:
                for child in call.children:
                    self.calls[attempt.scope, child["name"]].append((call, child))

    def check(self) -> None:
        for (scope, name), calls in self.calls.items():
            tokens = self.started[scope, name]
            outcomes = [(call.outcome, child) for call, child in calls if call.outcome and call.outcome.get("winner") == name]
            for outcome, child in outcomes:
                self._check_outcome(outcome, child, tokens)
            values = {outcome["value"] for outcome, _ in outcomes}
            # A failure of the parent aborts its children, and they start anew if it is resumed. So do those that have lost to an error.
            require(len(values - {FAILED} if self.resumes else values) <= 1, "children", f"the child {name} has had the outcomes {sorted(values)}")
            may_restart = any(call.steps for call, _ in calls)
            require(may_restart or len(tokens) <= 1 + len(self.resumes), "children", f"the child {name} has started {len(tokens)} times")

    def _check_outcome(self, outcome: Json, child: Json, tokens: dict[str, int]) -> None:
        name, value, end = child["name"], outcome["value"], child.get("end", "return")
        if value != FAILED:
            require(value in tokens and end == "return", "children", f"no child {name} with this parent's argument has returned {value}")
            require(value not in self.undone, "children", f"the child {name} has compensated, but its parent has its result")
            return
        require(end == "give_up" or "deadline" in child, "children", f"the child {name} has failed without a cause")
        for token, at in tokens.items():
            is_undone = at > outcome["at"] or self.undone.get(token, outcome["at"]) < outcome["at"]
            require(is_undone, "children", f"the parent of {name} has its failure, but that child has not compensated")

    def orphans(self, scope: str | None) -> list[str]:
        """The endless children that have not compensated, although they have lost their race, or the entity's job is no longer their parent."""
        orphans = []
        for (parent, name), calls in self.calls.items():
            call, child = calls[-1]
            is_decided = call.outcome and not ("error" in call.outcome and call.name in self.unmarked_races)
            if child.get("end") in ENDLESS and self.started[parent, name].keys() - self.undone.keys() and (parent != scope or is_decided):
                orphans.append(name)
        return orphans
