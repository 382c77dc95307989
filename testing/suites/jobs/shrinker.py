"""Shrinks a scenario that fails. A run of a cluster is expensive and a further key is cheap, so each round tries many candidates at once."""

import json
import random
from collections.abc import Callable, Iterator
from typing import Any

from .driver import Play
from .scenario import Json, comes_to_rest

OPTIONAL = ("attempts", "keeps", "failed", "timeout", "retry", "migrate", "limit", "key", "otherwise", "variant", "foreign", "expires", "group", "unawaited", "again", "raises", "commits", "deadline")
CANDIDATES = 40
# A failure may depend on timing, so one round without success proves little.
MAX_FUTILE_ROUNDS = 2


def _simpler(value: Any, field: str = "") -> Iterator[Any]:
    """Each value that lacks one part of this one."""
    if isinstance(value, dict):
        for name, inner in value.items():
            if name in OPTIONAL:
                yield {other: kept for other, kept in value.items() if other != name}
            yield from (value | {name: simpler} for simpler in _simpler(inner, name))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            # The first branch alone may wait, so any branch can stand in the place of all.
            blocks = [item.get("body", []), *item.get("branches", [])] if isinstance(item, dict) else []
            for replacement in ([], *filter(None, blocks), *([simpler] for simpler in _simpler(item, field))):
                yield value[:index] + replacement + value[index + 1 :]
    elif field == "tries":
        words = value.split()
        yield from (" ".join(words[:index] + words[index + 1 :]) for index in range(len(words) - 1))


def _size(scenario: Json) -> int:
    return len(json.dumps(scenario))


def _candidate(scenario: Json, choices: random.Random) -> Json:
    for _ in range(choices.choice((1, 1, 2, 3, 5, 8))):
        scenario = choices.choice([*filter(comes_to_rest, _simpler(scenario))] or [scenario])
    return scenario


def shrink(failed: Play, run: Callable[[list[Json]], list[Play]]) -> Play:
    """The play of the smallest scenario that was found to break the same rule."""
    assert failed.violation
    rule, choices, futile_rounds = failed.violation.rule, random.Random(0), 0
    while futile_rounds < MAX_FUTILE_ROUNDS:
        plays = run([_candidate(failed.scenario, choices) for _ in range(CANDIDATES)])
        smallest = min([failed, *(play for play in plays if play.violation and play.violation.rule == rule)], key=lambda play: _size(play.scenario))
        futile_rounds = futile_rounds + 1 if smallest is failed else 0
        failed = smallest
    return failed
