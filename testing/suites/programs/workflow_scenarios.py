"""The scenarios of workflows.py, with their effects. Each is a job of the same name in these programs:

cluster/examples/workflows.rs, sdk/python/tests/apps/workflows.py and sdk/typescript/test/workflows.mjs
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Scenario:
    # What the outside service has done, in this order. Effects that are joined by `+` may come in any order.
    effects: str
    # What the client does after the start: `await` an effect, send a `signal` or an `event`, `ensure` the job, or `abort` it.
    script: str = ""
    # The job's result, or a part of the reason of its failure.
    outcome: str = "no result"
    unread: str = ""
    # How often the service has declined each request, without a crash.
    declined: dict[str, int] = field(default_factory=dict)


SCENARIOS = {
    "caught": Scenario("backup receipt", declined={"card": 1}),
    "retried": Scenario("flaky receipt", declined={"flaky": 1}),
    "two-errors": Scenario("fallback"),
    "unstorable": Scenario("paid", outcome="cannot be stored"),
    "progress": Scenario("flaky-0 flaky-1 flaky-2 flaky-3", declined={f"flaky-{number}": 1 for number in range(4)}),
    "exhausted": Scenario("", outcome="last attempt of the step", declined={"card": 3}),
    "unreadable": Scenario("paid receipt"),
    "two-waits": Scenario("receipt"),
    "decision": Scenario("ask reject final-reject", "await ask, signal reject, await reject, ensure job, signal approve, signal go", unread="approve"),
    "deadline": Scenario("timeout quick won-quick"),
    "beside": Scenario("ask remind receipt", "await remind, signal go"),
    "stream": Scenario("a b c d", "event a, event b, event c, await c, event d, event end"),
    "aborted": Scenario("reserve undo-reserve", "await reserve, abort job", outcome="no longer wanted"),
    "parent": Scenario("child got-7"),
    "billing": Scenario("remind-0 remind-1 receipt", "await remind-1, signal paid", "paid in round 1", declined={"card-0": 2, "card-1": 2}),
    "agent": Scenario("plan flaky+read+search ask act", "await ask, signal approve", "flaky,read,search.", declined={"flaky": 1}),
}
