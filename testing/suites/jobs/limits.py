"""The model of limits for steps. All jobs of a cluster share them, so it judges the histories of all keys together.

No event shows when a try is cut off, or when its beginning is committed. So the model uses only what the events prove.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from .history import History, Try, Violation
from .scenario import LIMITS, MIGRATED, UNBOUNDED, Json

# In seconds. The simulator stamps an event up to 10 ms late, and its clocks drift. Real clocks are read in whole milliseconds.
TOLERANCE = 0.02


@dataclass(frozen=True, eq=False)
class Use:
    """One try under a limit."""

    entity: str
    text: str
    limit: str
    key: str | None
    # Its beginning was committed between these times.
    earliest: float
    latest: float
    # The positions of the events between which it has certainly had a place. Empty if it may have been cut off.
    span: range


def _was_not_cut_off(each: Try, history: History) -> bool:
    """Whether its result or its error was stored, which only the end of a running try can cause."""
    values = (event["value"] for event in history.of_type("outcome") if event.get("value"))
    if any(value.partition(MIGRATED)[0] == each.token for value in values):
        return True
    # After a timeout or a lost race, the action may still throw.
    if "timeout" in each.step or each.call.operation["op"] == "race" or not each.number:
        return False
    numbers = [other.number for other in history.tries.values() if (other.call.attempt.scope, other.call.name) == (each.call.attempt.scope, each.call.name)]
    return numbers.count(each.number) == 1 and each.number + 1 in numbers


def uses(entity: str, history: History) -> Iterator[Use]:
    for each in history.tries.values():
        if "limit" not in each.step:
            continue
        begun, ended = history.events[each.at], next((event for event in each.events if event["type"] == "end"), None)
        span = range(begun["position"], ended["position"]) if ended and _was_not_cut_off(each, history) else range(0)
        asked_at = max([each.call.at, *(other.at for other in each.call.tries if other.step is each.step and other.at < each.at)])
        yield Use(entity, f"{each} in {entity}", each.step["limit"]["name"], each.step.get("key"), history.events[asked_at]["time"], begun["time"], span)


def _names(group: list[Use]) -> str:
    return ", ".join(use.text for use in group)


def excesses(all_uses: list[Use], clocks_agree_since: float) -> Iterator[tuple[str, Violation]]:
    """Each try that has exceeded a limit, by the key of its entity. A rate is measured by the clocks of the nodes, so it binds only while they agree."""
    for name, numbers in LIMITS.items():
        own = [use for use in all_uses if use.limit == name]
        for use in own:
            running = [other for other in own if use.span and use.span.start in other.span]
            if len(running) > numbers.get("concurrency", len(running)):
                yield use.entity, Violation("concurrency", f"these have run at once under the limit {name}: {_names(running)}")
            running = [other for other in running if other.key == use.key]
            if len(running) > numbers.get("per_key", len(running)):
                yield use.entity, Violation("concurrency", f"these have run at once under the key {use.key} of the limit {name}: {_names(running)}")
            if "rate" in numbers:
                count, period = numbers["rate"]
                since = max(use.latest - period + TOLERANCE, clocks_agree_since)
                recent = [other for other in own if since <= other.earliest and other.latest <= use.latest]
                if len(recent) > count:
                    seconds = use.latest - min(other.earliest for other in recent)
                    yield use.entity, Violation("rate", f"these have begun within {seconds:.3f} s under the limit {name}: {_names(recent)}")


def in_use(statuses: list[Json], has_jobs: bool) -> list[Json]:
    """The limits that should be idle and are not. A job at rest may have a try that hangs, but only under one limit."""
    return [status for status in statuses if status["waiting"] or (status["running"] and not (has_jobs and status["name"] == UNBOUNDED))]
