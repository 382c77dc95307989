"""What happened to one key: the events that the interpreters have logged, in the order of real time, and the entity's ledger.

Each event has a `type`. Those of a job also have the token of their `attempt`.
The `position` orders the events of all keys, and the `time` is in seconds.

  order      a transaction has run the commands in `do`, with these `replies`. `has_job` is from before them.
             `credits` lists the scope and name of each message and call that has taken effect, or is null if the bank has not replied
  refused    the transaction of the commands in `do` has failed, because it would have replaced a kept job
  operator   an operator cancels the job if it waits, at some time before the next order
  upgraded   no node runs the last release any more
  unread     the handler of unread signals has got `value`
  start      an attempt has begun, with the `release` of its code and the job's `version`
  begun      the handler of a failure has got the `reason`, and has read the token of the failed `run` and the `ids` of its steps
  open       the first `update_once` of the job or, with `is_failure`, of that handler. Its entry is the token of a *scope*
  scope      that update has returned `scope`
  call       the job has called `operation`
  try        the action of the step `name` runs as the try `token`, with `id` and `number`
  write      the try `token` has appended an entry, after reading `count` if it has that. `commit` and `committed` enclose a commit
  hold       the try `token` waits for the driver
  end        the try `token` has reached its last word, `how`
  effect     the job has run the `operation` outside any step, after reading `count` if it has that. That is null for an increment that may be merged
  read       the operation `name` has read the `value` of its counter outside any step. It has a `row`, or null
  done       the effect `name` has been committed by itself, as a call is
  child      the child `name` of the job with this `scope` has stored `token`, which it will return. It belongs to no attempt
  span       the span of a step has ended, with these `attributes`. A try adds its `token` to them. It belongs to no attempt
  restart    an update has started the job anew
  outcome    the operation `name` has yielded `value` and `winner`, or an `error` of some `class`
  raise      the attempt has ended with the error of the operation `name`, or it `gives_up`. A group has one event for each member
  return     the handler has returned

An event with `entry` has appended that token to the ledger in its transaction. So the ledger shows which of them were committed, and in which order.
"""

from collections import Counter
from dataclasses import dataclass, field

from .scenario import THROWS, Json, Released


class Violation(Exception):
    """The history breaks a rule."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule


def require(holds: object, rule: str, text: str) -> None:
    if not holds:
        raise Violation(rule, text)


@dataclass(eq=False)
class Attempt:
    start: int
    release: int
    version: int | None
    scope: str | None = None
    calls: list["Call"] = field(default_factory=list)
    events: list[Json] = field(default_factory=list)


@dataclass(eq=False)
class Call:
    at: int
    attempt: Attempt
    operation: Json
    # How often the attempt has called this name before.
    use: int
    tries: list["Try"] = field(default_factory=list)
    outcome: Json | None = None

    @property
    def name(self) -> str:
        return str(self.operation["name"])

    @property
    def steps(self) -> list[Json]:
        return list(self.operation.get("steps", [self.operation] if "tries" in self.operation else []))

    @property
    def children(self) -> list[Json]:
        return list(self.operation.get("children", [self.operation] if self.operation["op"] == "child" else []))


@dataclass(eq=False)
class Try:
    at: int
    call: Call
    step: Json
    token: str
    id: str | None
    number: int | None
    # Its events, apart from the first.
    events: list[Json] = field(default_factory=list)

    @property
    def how(self) -> str | None:
        how = next((event["how"] for event in self.events if event["type"] == "end"), None)
        return "throw" if how in THROWS else how

    @property
    def has_read(self) -> bool:
        return any("count" in event for event in self.events)

    def __str__(self) -> str:
        return f"the try {self.token} of {self.step['name']}"


class History:
    """The events up to the ledger's last entry, each with its position as `at`."""

    def __init__(self, events: list[Json], ledger: list[str]) -> None:
        last = next(at for at, event in enumerate(events) if event.get("entry") == ledger[-1])
        self.events = [event | {"at": at} for at, event in enumerate(events[: last + 1])]
        self.attempts = dict[str, Attempt]()
        self.tries = dict[str, Try]()
        # The call to which the event at a position belongs.
        self.call_at = dict[int, Call]()
        for event in self.events:
            self._link(event)
        written = {event["entry"]: event for event in self.events if "entry" in event}
        for entry, count in Counter(ledger).items():
            require(count == 1 and entry in written, "atomicity", f"the ledger has the entry {entry} {count} times, or before it was written")
        self.committed = [written[entry] for entry in ledger]
        self.entries = set(ledger)

    def _link(self, event: Json) -> None:
        at = event["at"]
        if event["type"] == "start":
            self.attempts[event["attempt"]] = Attempt(at, event["release"], event.get("version"))
        if "attempt" not in event:
            return
        attempt = self.attempts[event["attempt"]]
        attempt.events.append(event)
        match event["type"]:
            case "scope":
                attempt.scope = event["scope"]
            case "call":
                use = sum(call.name == event["operation"]["name"] for call in attempt.calls)
                self.call_at[at] = Call(at, attempt, event["operation"], use)
                attempt.calls.append(self.call_at[at])
            case "try":
                call, step = next((call, step) for call in reversed(attempt.calls) for step in call.steps if step["name"] == event["name"])
                self.tries[event["token"]] = Try(at, call, step, event["token"], event.get("id"), event.get("number"))
                call.tries.append(self.tries[event["token"]])
            case "write" | "commit" | "committed" | "end":
                self.tries[event["token"]].events.append(event)
            case "outcome" | "raise" if event.get("name"):
                self.call_at[at] = next(call for call in reversed(attempt.calls) if call.name == event["name"])
                if event["type"] == "outcome":
                    self.call_at[at].outcome = event

    def of_type(self, sort: str) -> list[Json]:
        return [event for event in self.events if event["type"] == sort]

    def counter(self, event: Json) -> tuple[str | None, str] | None:
        """The scope and the row of the counter that an event has read. None stands for the entity's value."""
        row = event.get("operation", event).get("row")
        return (self.attempts[event["attempt"]].scope, row) if row else None

    def acts(self, attempt: Attempt) -> list[int]:
        """The positions at which the attempt has asked for something that has certainly taken effect. Its end is one of them."""
        # A call commits nothing at its caller (W24).
        done = {event["name"] for event in attempt.events if event["type"] == "done"}
        done -= {event["operation"]["name"] for event in attempt.events if event["type"] == "effect" and event["operation"].get("how") == "call"}
        returned = {each.token for each in self.tries.values() if any(event.get("entry") in self.entries for event in each.events)}
        # An update runs its action before any commit.
        calls = (call for call in attempt.calls if any(each.step["op"] == "step" or each.token in returned for each in call.tries))
        acts = [call.at for call in calls if not call.operation.get("unawaited")]
        for event in (event for event in attempt.events if event["type"] in ("effect", "return")):
            # A message has no entry. Nor has the job's end in Rust.
            if event["entry"] in self.entries if "entry" in event else event["type"] == "return" or event["operation"]["name"] in done:
                acts.append(event["at"])
        return acts

    def may_have_acted_on(self, call: Call) -> bool:
        """W6: whether any attempt may have gone on to something else after an error of this call. The owner cannot tell its branches apart."""
        for attempt in self.attempts.values():
            for own in (each for each in attempt.calls if attempt.scope == call.attempt.scope and each.name == call.name):
                if own.outcome and "error" not in own.outcome:
                    continue
                others = (each for each in attempt.calls if each.name != own.name)
                effects = (event for event in attempt.events if event["type"] == "effect")
                if any(not each.outcome or each.outcome["at"] > own.at for each in others) or any(event["at"] > own.at for event in effects):
                    return True
        return False

    def new_scopes(self, released: Released) -> set[str]:
        """The scopes that have begun under today's rules."""
        upgraded_at = next((event["at"] for event in self.of_type("upgraded")), len(self.events)) if released.owner else 0
        return {event["entry"] for event in self.of_type("open") if event["at"] >= upgraded_at}

    def predecessors(self, attempt: Attempt) -> list[Attempt]:
        return [other for other in self.attempts.values() if other.scope == attempt.scope and other.start < attempt.start]

    def in_commit_order(self) -> list[Json]:
        """The events without those that were not committed. A committed one is moved behind its predecessor in the ledger."""
        positions, latest = dict[str, tuple[int, int]](), 0
        for index, event in enumerate(self.committed):
            latest = max(latest, event["at"])
            positions[event["entry"]] = (latest, index)
        kept = (event for event in self.events if "entry" not in event or event["entry"] in self.entries)
        return sorted(kept, key=lambda event: positions.get(event.get("entry", ""), (event["at"], 0)))
