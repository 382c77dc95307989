"""A scenario is the program of one job, and the orders that its entity gets. It is JSON, in which all but `kind`, `job` and `world` is optional:

  kind       one of KINDS
  attempts   the limit of the job's policy
  variant    `threads` makes the job a plain `def` function in Python. With `unversioned`, release 2 does not raise the job's version
  job        a list of operations
  failed     the operations of the handler of its failure
  keeps      whether that handler keeps the job
  foreign    whether that handler was written for another job, and so does nothing
  world      a list of orders
  expires    whether the entity gets an expiry at the end
  name       of a pinned scenario
  catches    the deliberate faults that a pinned scenario shows, each with the rule of the model that it breaks

Each operation has `op`. With `only`, it exists in only that release of the program, 1 or 2.
Two operations with the same `edit` stand for each other in the two releases: a step and its new name, two kinds of wait, or two places of an effect.

  step       `name`, `tries`, and the options `attempts`, `timeout`, `migrate` and `retry`: the number of the try from which the program stops retrying.
             It may also have a `limit`, which is a name in LIMITS, and a `key` for that.
             Nothing gets the outcome of an `unawaited` step. Rust and a `def` job await it all the same
  update     `name` and `tries`, for `update_once`
  restart    `name`. An `update_once` that starts the job anew, once for each key
  child      `name`. It runs a job of the kind `helper` with the same key, which sleeps for `timeout` if it has that.
             That job then returns, unless its `end` is `give_up`, `hang`, or `keep` to fail and be kept. It is aborted at its `deadline`.
             The parent handles a failure
  sleep      `name` and `timeout`
  wait       `name` of a signal, `timeout`, and `otherwise`: the operations that follow a timeout
  event      the same for the next event
  race       the same with `signals`, `events`, `steps` and `children`
  effect     `name`, and `how` it acts outside any step: `write` and `add` as below, or `send` and `call` to the bank of the same key.
             `commit` sends and commits at once. So does an `add` that `commits`
  rewrite    `name` and `body`. It reads the counter, runs the body, and stores its copy with an increment.
             In the SDKs the counter is the sum of two fields, of which only a `rewrite` changes the second, so funk can merge it (W25).
             If it has the operations `again`, it then runs those, and stores the next number. Rust reads only in the update that stores
  branch     `name`. It reads the counter, and runs `body` if that is even, or else `otherwise`
  while      `name` and `rounds`. It reads the counter and runs that round, until there is none. Each round has one `add` for that counter
  for        the same, but it reads only once, and runs all rounds from there
  catch      `body`, and `handler` for any error of a step but `GiveUp`. If it `raises`, the error then continues
  parallel   `branches`. It awaits all, and then raises the error of the first that has one. With `group`, an SDK raises all as a group
  fail       `name`. It throws an error outside any step, the first time that a job comes here
  give_up

The counter is the entity's value, which orders and steps increment too. An operation with `row` uses that row of a map instead, which belongs to its job alone.

The n-th run of an action follows the n-th item of `tries`, or the last one. Its last word is `return`, `throw`, `give_up` or `hang`.
It can also be `time_out` or `cancel`, which throw the language's own errors of these meanings. The other words are effects:

  write      appends an entry to the entity's ledger
  add        does the same, and also reads and increments the entity's counter
  commit     commits the changes so far
  delay      takes some time
  hold       blocks while the world has orders for a held try

An order runs the commands in `do` in one transaction: `start`, `ensure`, `signal NAME`, `event NAME`, `abort`, `cancel`, `resume` and `take`.
The driver also uses `expire` and `persist`, which set and cancel an expiry.
The order `deploy` waits until all nodes run release 2. An order is sent when its job is at rest, or earlier if `when` says so:
after that number of further events, or with "hold" during a held try.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]
Block = list[Json]

RELEASES = (1, 2)
WAITS = ("sleep", "wait", "event", "race")
DEPLOY = ["deploy"]
THROWS = ("throw", "time_out", "cancel")
# A child with such an `end` stays until it is aborted.
ENDLESS = ("hang", "keep")
# What `migrate` appends to a result, before the version that it was given.
MIGRATED = "<"
UNBOUNDED = "unbounded"
# All jobs of a cluster share these. A rate is a count, and a period in seconds.
LIMITS: dict[str, Json] = {
    "single": {"concurrency": 1},
    "tenants": {"concurrency": 2, "per_key": 1},
    "paced": {"per_key": 2, "rate": (2, 1.0)},
    UNBOUNDED: {},
}


@dataclass(frozen=True)
class Kind:
    handles_failures: bool
    handles_unread: bool
    marks_steps: bool = True


KINDS = {
    # A kind without a handler of failures has no marks.
    "plain": Kind(handles_failures=False, handles_unread=False, marks_steps=False),
    "strict": Kind(handles_failures=False, handles_unread=False, marks_steps=False),
    "compensated": Kind(handles_failures=True, handles_unread=False),
    "complete": Kind(handles_failures=True, handles_unread=True),
    "unmarked": Kind(handles_failures=True, handles_unread=False, marks_steps=False),
}


@dataclass(frozen=True)
class Released:
    """Which parts of a run are those of the last release. It lacks some rules, so the generator and the model leave them out."""

    # The program `funk`, until the deployment.
    owner: bool = False
    # The SDK, until the deployment or throughout.
    sdk: bool = False
    # Whether the program stays on the released Python SDK, which gives a call outside a step a random key.
    repeats_calls: bool = False


def operations(block: Block) -> Iterator[Json]:
    """All operations of a block, also the nested ones."""
    for operation in block:
        yield operation
        blocks = [operation.get(field, []) for field in ("body", "again", "handler", "otherwise", "steps")]
        for inner in (*blocks, *operation.get("branches", []), *operation.get("rounds", [])):
            yield from operations(inner)


def all_operations(scenario: Json) -> list[Json]:
    return list(operations(scenario["job"] + scenario.get("failed", [])))


def limited_steps(scenario: Json) -> set[str]:
    return {operation["name"] for operation in all_operations(scenario) if "limit" in operation}


def may_hang_for_ever(step: Json, race: Json) -> bool:
    return "timeout" not in step and "timeout" not in race and any(plan.endswith("hang") for plan in step["tries"])


def _in_release(value: Any, release: int) -> Any:
    if isinstance(value, dict):
        return {field: {"name": inner, **LIMITS[inner]} if field == "limit" else _in_release(inner, release) for field, inner in value.items()}
    if isinstance(value, list):
        return [_in_release(item, release) for item in value if not isinstance(item, dict) or item.get("only", release) == release]
    return value


def programs(scenario: Json) -> list[Json]:
    """What an interpreter runs in each release. There a `limit` has its `name` and its numbers."""
    steps = sorted({operation["name"] for operation in operations(scenario["job"]) if operation["op"] == "step"})
    has_bank = any(operation.get("how") in ("send", "commit", "call") for operation in all_operations(scenario))
    program = {"attempts": None, "failed": [], "keeps": False, "foreign": False, "variant": "work", **scenario, "world": None, "steps": steps, "has_bank": has_bank}
    return [_in_release(program, release) for release in RELEASES]


def _step_ends(step: Json, is_in_race: bool, is_caught: bool, has_limit: bool, may_fail: bool) -> bool:
    ends = [plan.split()[-1] for plan in step["tries"]]
    if not ends or ("hang" in ends and not is_in_race and "timeout" not in step) or ("give_up" in ends and not may_fail):
        return False
    if "retry" in step and "attempts" not in step:
        return False
    # Any effect may outlast a timeout.
    always_fails = ends[-1] in THROWS or ("timeout" in step and step["tries"][-1] != "return")
    return not always_fails or is_caught or (may_fail and (has_limit or "attempts" in step))


def _block_ends(block: Block, is_caught: bool, has_limit: bool, may_fail: bool) -> bool:
    def ends(operation: Json) -> bool:
        match operation["op"]:
            case "step" | "update":
                return _step_ends(operation, False, is_caught and not operation.get("unawaited"), has_limit, may_fail)
            case "sleep":
                return "timeout" in operation
            case "child":
                return operation.get("end") not in ENDLESS or "deadline" in operation
            case "race":
                # Such a try would keep its place from all other jobs.
                if any(step.get("limit", UNBOUNDED) != UNBOUNDED and may_hang_for_ever(step, operation) for step in operation.get("steps", [])):
                    return False
                has_source = any(operation.get(field) for field in ("signals", "events", "steps", "children"))
                return has_source and all(_step_ends(step, True, is_caught, has_limit, may_fail) for step in operation.get("steps", []))
            case "catch":
                return _block_ends(operation["body"], is_caught or not operation.get("raises"), has_limit, may_fail)
            case "rewrite" | "branch":
                return _block_ends(operation["body"] + operation.get("again", []), is_caught, has_limit, may_fail)
            case "while" | "for":
                return all(sum(each.get("row") == operation["row"] for each in block) == 1 for block in operation["rounds"])
        return operation["op"] != "give_up" or may_fail

    inner = (inner for each in block for inner in (each.get("handler", []), each.get("otherwise", []), *each.get("branches", []), *each.get("rounds", [])))
    return all(map(ends, block)) and all(_block_ends(each, is_caught, has_limit, may_fail) for each in inner)


def comes_to_rest(scenario: Json) -> bool:
    """Whether a correct implementation ends the job, or leaves it waiting. Any other job would be retried without end."""
    return _block_ends(scenario["job"], False, "attempts" in scenario, True) and _block_ends(scenario.get("failed", []), False, False, False)
