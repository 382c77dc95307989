"""The model of spans: each try has one of its own, and a replayed step has none. It applies with `--spans`."""

from collections import defaultdict

from .history import History, require
from .scenario import Json


def check_spans(history: History) -> None:
    """A kill can come between the end of an action and that of its span. So a span must exist once the job has got the try's outcome."""
    names = {own.step["name"] for own in history.tries.values()}
    spans = defaultdict[str | None, list[Json]](list)
    for event in history.of_type("span"):
        spans[event["attributes"].get("token")].append(event["attributes"])
    for span in spans.pop(None, []):
        is_replayed = span["funk.step"] in names and span["funk.outcome"] == "succeeded"
        require(not is_replayed, "spans", f"the step {span['funk.step']} has a span without a try")
    outcomes = history.of_type("outcome")
    results = {event.get("value") for event in outcomes if isinstance(event.get("value"), str)}
    errors = {event.get("error") for event in outcomes}
    for token, own in history.tries.items():
        outcome = "succeeded" if token in results else "failed" if token in errors else None
        require(len(spans[token]) == 1 or not (spans[token] or outcome), "spans", f"{own} has {len(spans[token])} spans")
        for span in spans[token]:
            expected = own.step["name"], own.number or span["funk.try"], outcome or span["funk.outcome"]
            require((span["funk.step"], span["funk.try"], span["funk.outcome"]) == expected, "spans", f"{own} has the span {span}")
