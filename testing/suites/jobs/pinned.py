"""Reads pinned scenarios, one from each line of a file."""

import json
from collections.abc import Sequence
from pathlib import Path

from ..commands import expect
from .scenario import Json, comes_to_rest

PINNED = Path(__file__).with_name("pinned.jsonl")


def read_pinned(file: Path = PINNED, names: Sequence[str] = ()) -> dict[str, Json]:
    """The scenarios with these names, or all."""
    lines = (json.loads(line) for line in file.read_text().splitlines())
    pinned = {scenario.get("name", f"line {number}"): scenario for number, scenario in enumerate(lines, 1)}
    for name, scenario in pinned.items():
        expect(comes_to_rest(scenario), f"the scenario {name} is retried without end")
    expect(pinned.keys() >= {*names}, f"{file} has only these scenarios: {', '.join(pinned)}")
    return {name: pinned[name] for name in names or pinned}
