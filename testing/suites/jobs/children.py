"""The model of children: rules W34 and W35. A child gets its parent's scope and its own name as its argument, and returns a new token."""

from collections import defaultdict

from .history import History, require


def check_children(history: History) -> None:
    started, results = defaultdict[tuple[str | None, str], set[str]](set), dict[tuple[str | None, str], str]()
    for event in history.of_type("child"):
        started[event["scope"], event["name"]].add(event["token"])
    for attempt in history.attempts.values():
        for call in attempt.calls:
            if call.operation["op"] == "child" and call.outcome:
                child, result = (attempt.scope, call.name), call.outcome.get("value")
                require(result in started[child], "children", f"no child {call.name} with this parent's argument has returned {result}")
                require(results.setdefault(child, str(result)) == result, "children", f"the child {call.name} has had two results")
    # A failure aborts the children, and they start anew if the job is resumed.
    resumes = sum(("resume", True) in zip(order["do"], order["replies"], strict=True) for order in history.of_type("order"))
    for (_, name), tokens in started.items():
        require(len(tokens) <= 1 + resumes, "children", f"the child {name} has started {len(tokens)} times")
