"""Runs the mail example of one language against its mock provider. Without a PART it runs both:

  backlog     without faults, the provider stays within the limit, and at least 90 % of the concurrency and of the rate are used
  chaos       through a round of kills, a pause and a restart, the provider sees no more than the limit and the tries that were cut off
"""

import itertools
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial

from ..arguments import absolute, add_parts, parser_of, require_program
from ..client import retried
from ..commands import Variables, expect
from ..processes import until
from ..tools import locked
from .calls import CONCURRENCY, COUNT, Call, expect_bounded, peak, use_of_concurrency, use_of_rate, without_repeated
from .provider import Provider, running_provider
from .targets import Target, embedded, proxied, python_example, typescript_example

MIN_USE = 0.9
# Twice as many as can fill the places.
TENANTS = 10
CLIENTS = 8
# In seconds. Slow calls reach the concurrency first, and quick ones the rate.
SLOW, QUICK = 2, 0.05

Start = Callable[[Variables, bool], AbstractContextManager[Target]]
numbers = itertools.count()


def submit(target: Target, number: int) -> None:
    body = json.dumps({"tenant": f"t{number % TENANTS}", "text": "hello"})
    response = retried(target.ports, f"/mails/{number}", ["Content-Type: application/json", f"Idempotency-Key: {number}"], "POST", body)
    expect(response.status == 202, f"mail {number}: {response.status} {response.text}")


def await_receipt(target: Target, number: int) -> None:
    until(f"the receipt of mail {number}", lambda: json.loads(retried(target.ports, f"/mails/{number}").text).get("receipt"))


def deliver(target: Target, provider: Provider, count: int, delay: float) -> tuple[list[Call], float]:
    """Sends so many mails. Returns their calls, and when the last of them was queued."""
    provider.set_delay(delay)
    mails, earlier, steps = list(itertools.islice(numbers, count)), len(provider.calls()), provider.count_steps()
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(partial(submit, target), mails))
        queued_at = time.monotonic()
        # Polling the mails would load the nodes during the measurement.
        until("all calls", lambda: provider.count_steps() >= steps + count, interval=1)
        list(pool.map(partial(await_receipt, target), mails))
    expect(provider.count_steps() == steps + count, "a step has had two ids")
    return provider.calls()[earlier:], queued_at


def backlog(start: Start) -> str:
    with running_provider() as provider, start(provider.variables, False) as target:
        concurrency = use_of_concurrency(*deliver(target, provider, 12 * CONCURRENCY, SLOW))
        rate = use_of_rate(*deliver(target, provider, 5 * COUNT, QUICK))
        expect_bounded(provider.calls())
        summary = f"a backlog uses {concurrency:.1%} of the concurrency, and {rate:.1%} of the rate"
        expect(min(concurrency, rate) >= MIN_USE, summary)
        return summary


def chaos(start: Start) -> str:
    with running_provider() as provider, start(provider.variables, True) as target:
        while not provider.calls() or target.is_chaos_pending():
            deliver(target, provider, 5 * CONCURRENCY, SLOW)
            deliver(target, provider, 3 * COUNT, QUICK)
        calls, faults = provider.calls(), target.count_faults()
        expect_bounded(without_repeated(calls))
        # Otherwise repeating all steps would pass. A fault moves shards twice: away from its node, and back.
        repeats = len(calls) - provider.count_steps()
        expect(repeats <= 2 * faults * CONCURRENCY, f"{faults} faults have repeated {repeats} calls")
        return f"{len(calls)} calls are within the limit through {faults} faults, which have repeated {repeats}; at most {peak(calls)} ran at once"


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("language", choices=["python", "typescript", "rust"])
    parser.add_argument("program", type=absolute, help="`funk`, or for Rust the example `mail`")
    add_parts(parser, ["backlog", "chaos"])
    options = parser.parse_intermixed_args()
    require_program(parser, options.program)
    with locked(f"step-limits-{options.language}"):
        example = None if options.language == "rust" else python_example("mail") if options.language == "python" else typescript_example("mail")
        start: Start = partial(proxied, options.program, example) if example else partial(embedded, "funk", options.program)
        parts = {"backlog": backlog, "chaos": chaos}
        for name in options.parts:
            print(f"{options.language}: {parts[name](start)}", flush=True)


if __name__ == "__main__":
    main()
