"""The table. An entry runs on release 1. One that is a generator continues on release 2 after its first `yield`, and on release 1 after its second.

An entry allows a loud error only inside `suppress(Loud)`. All entries run at once, so each has keys of its own.
"""

import http.client
import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

from ..commands import expect
from ..processes import TIMEOUT
from .program import RECEIPT_SECONDS, Loud, Program

Entry = Callable[[Program], Iterator[None] | None]


def expect_equal(found: object, wanted: object, what: str) -> None:
    expect(found == wanted, f"{what}: {found!r} in place of {wanted!r}")


def await_tries(program: Program, key: str, count: int) -> None:
    program.cluster.until(f"try {count} of {key}", lambda: program.tries(key) >= count)


def pays_once_beyond_its_receipt(program: Program, cause: str) -> Iterator[None]:
    program.outage(cause).touch()
    program.do(f"POST /accounts/{cause}/start/{cause}")
    await_tries(program, cause, 1)
    expired = time.monotonic() + RECEIPT_SECONDS + 1
    yield
    yield
    time.sleep(max(0, expired - time.monotonic()))
    tries = program.tries(cause)
    # This ends the backoff of a message or a job.
    program.cluster.attempt("state", "retry", "account", cause, *(["work"] if cause == "step" else []))
    await_tries(program, cause, tries + 1)
    expect_equal(program.cents(f"{cause}-paid"), 100, "the payments")


def changed_call_pays_once(program: Program) -> Iterator[None]:
    def failures() -> int:
        timers = map(json.loads, program.ask("timers", "--json").splitlines())
        return sum(timer["failures"] for timer in timers if timer["key"] == "stamped")

    program.outage("stamped").touch()
    program.do("POST /accounts/stamped/start/stamped")
    await_tries(program, "stamped", 1)
    yield
    yield
    # A rerun that is refused does not reach the outside service.
    program.cluster.until("a rerun", lambda: program.tries("stamped") > 1 or failures() > 1)
    expect_equal(program.cents("stamped-paid"), 100, "the payments")


def fail_to_pay(program: Program, key: str) -> None:
    program.outage(key).touch()
    expect(program.send(f"POST /pay/{key}", f"Idempotency-Key: {key}").status >= 500, "the outage has no effect")
    program.outage(key).unlink()
    expect_equal(program.cents(key), 100, "the first payment")


def keyless_route_pays_once(program: Program) -> None:
    fail_to_pay(program, "keyless")
    program.do("POST /pay/keyless", "Idempotency-Key: keyless")
    expect_equal(program.cents("keyless"), 100, "the payments")
    program.do("POST /pay/keyless", "Idempotency-Key: another")
    expect_equal(program.cents("keyless"), 200, "the payments of two requests")


def retry_runs_once(program: Program, method: str) -> None:
    for _ in range(2):
        expect_equal(program.do(f"{method} /accounts/{method}/add", "Idempotency-Key: 1", "X-User: ann", body="x"), [1, "ann", 1], "the response")
    expect_equal(program.cents(method), 1, "the balance")


def response_stays_with_its_caller(program: Program) -> None:
    program.do("POST /accounts/caller/add", "Idempotency-Key: 1", "X-User: ann")
    with suppress(Loud):
        expect_equal(program.do("POST /accounts/caller/add", "Idempotency-Key: 1", "X-User: bob")[1], "bob", "the user in Bob's response")


def response_stays_with_its_long_body(program: Program) -> None:
    program.do("POST /accounts/long/add", "Idempotency-Key: 1", body="x" * 80_000)
    with suppress(Loud):
        expect_equal(program.do("POST /accounts/long/add", "Idempotency-Key: 1", body="x" * 79_999 + "y")[0], 2, "the balance after another body")


def exception_discards_changes(program: Program) -> None:
    expect(program.send("POST /accounts/raise/raise").status in (303, 500), "the exception has no effect")
    expect_equal(program.cents("raise"), 0, "the balance")


def value_changes_in_place(program: Program) -> None:
    program.do("POST /accounts/value/add")
    with suppress(Loud):
        program.do("POST /accounts/value/in-place")
        expect_equal(program.cents("value"), 2, "the balance")


def row_changes_in_place(program: Program) -> None:
    program.do("POST /accounts/row/fill/1")
    wanted = 0
    with suppress(Loud):
        program.do("POST /accounts/row/row-in-place")
        wanted = 1
    expect_equal([program.cents("row"), program.do("GET /accounts/row/rows")[2]], [wanted, wanted], "the value and the row")


def read_returns_everything(program: Program) -> None:
    program.do("POST /accounts/many/fill/150")
    with suppress(Loud):
        expect_equal(program.do("GET /accounts/many/rows")[:2], [150, 150], "the numbers of rows and of entries")


def number_keeps_its_digits(program: Program) -> None:
    big = 1_234_567_890_123_456_789
    program.do("POST /accounts/big/add")
    # Behind the proxy, the value is JSON within a string.
    program.edit("big", r'(big\\?":)0', rf"\g<1>{big}")
    with suppress(Loud):
        program.do("POST /accounts/big/add")
    stored = program.ask("get", "account", "big")
    expect(str(big) in stored, f"the number has changed: {stored}")


def renamed_field_is_not_empty(program: Program) -> Iterator[None]:
    program.do("POST /wallets/renamed/add/500")
    yield
    with suppress(Loud):
        expect_equal(program.do("POST /wallets/renamed/add/1"), 501, "the sum")


def older_release_keeps_field(program: Program, part: str) -> Iterator[None]:
    yield
    program.do(f"POST /profiles/{part}/set/email/a-at-b")
    yield
    with suppress(Loud):
        program.do(f"POST /profiles/{part}/set/name/zed")
    lines = [json.loads(line) for line in program.ask("export").splitlines()]
    [stored] = [line for line in lines if (line["kind"], line["key"], "part" in line) == ("profile", part, part == "row")]
    expect("a-at-b" in json.dumps(stored), f"the email is gone: {stored}")


def older_release_keeps_field_of_message(program: Program) -> Iterator[None]:
    yield
    program.do("POST /accounts/credit/add")
    program.do("POST /accounts/credit/credit")
    yield
    program.edit("credit", r'"due":\d+', '"due":1')
    program.cluster.until("the message", lambda: program.cents("credit") > 1 or "credit" in program.ask("messages"))
    expect(program.cents("credit") in (1, 101), "the message was handled without its new field")


def recorded_reply_keeps_its_fields(program: Program) -> Iterator[None]:
    fail_to_pay(program, "reply")
    yield
    with suppress(Loud):
        before, after = program.do("POST /pay/reply", "Idempotency-Key: reply")
        expect_equal(after - before, 100, "the amount in the reply")


def rejection_is_reported(program: Program) -> Iterator[None]:
    program.do("POST /accounts/refuse/start/refuse")
    program.cluster.until("the rejection", lambda: "refuse" in program.ask("messages", "--rejected"))
    yield
    yield
    program.cluster.until("the condition", lambda: "messages-rejected" in program.conditions())


def query_has_entity_without_terms(program: Program) -> Iterator[None]:
    program.do("POST /profiles/short/set/note/x")
    program.do(f"POST /profiles/long/set/note/{'x' * 300}")
    yield
    # The first write declares the index.
    program.do("POST /profiles/short/set/note/xx")
    program.cluster.until("the index", lambda: "long" in program.ask("indexes", "--skipped"))
    with suppress(Loud):
        expect_equal(program.do("GET /find/note/x"), ["short", "long"], "the keys")


def query_notices_changed_function(program: Program) -> Iterator[None]:
    def is_whole_or_loud() -> bool:
        try:
            return "bob" in program.do("GET /find/name/B")
        except Loud:
            # A passing failure does not count.
            return "bob" in program.ask("indexes", "--skipped")

    yield
    program.do("POST /profiles/bob/set/name/Bob")
    yield
    program.cluster.until("a whole answer or an error", is_whole_or_loud)


def follower_of_empty_key_is_authorised_again(program: Program) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", program.node.port, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/accounts/empty/events")
        stream = connection.getresponse()
        expect_equal(stream.status, 200, "the status")
        program.do("POST /accounts/empty/post/secret")
        expect(not any(b"secret" in line for line in stream), "the stream has the entry of a later entity")


def reader_stays_with_its_entity(program: Program) -> None:
    program.do("POST /accounts/watched/post/first")
    with ThreadPoolExecutor(1) as pool:
        watch = pool.submit(program.do, "GET /accounts/watched/watch")
        await_tries(program, "watched", 1)
        for line in ("DELETE /accounts/watched", "POST /accounts/watched/post/secret", "POST /accounts/watched/post/end"):
            program.do(line)
        with suppress(Loud):
            expect("secret" not in watch.result(), "the reader has the entry of a later entity")


TABLE: dict[str, Entry] = {
    # A request takes effect once.
    "a timer's call takes effect once, also after its receipt's time": partial(pays_once_beyond_its_receipt, cause="timer"),
    "a message's call does too": partial(pays_once_beyond_its_receipt, cause="message"),
    "a step's call does too": partial(pays_once_beyond_its_receipt, cause="step"),
    "a call that differs in a rerun does not take effect again": changed_call_pays_once,
    "the call of a route without a key takes effect once": keyless_route_pays_once,
    "a retried POST runs once": partial(retry_runs_once, method="POST"),
    "a retried PUT runs once": partial(retry_runs_once, method="PUT"),
    "a recorded response goes only to its caller": response_stays_with_its_caller,
    "a recorded response goes only to the same long body": response_stays_with_its_long_body,
    # Changes are stored whole, or not at all.
    "an exception discards the changes, whatever the response": exception_discards_changes,
    "a value that is changed in place is stored": value_changes_in_place,
    "a row that is changed in place is stored": row_changes_in_place,
    "a read without a limit returns everything": read_returns_everything,
    "no number is rounded": number_keeps_its_digits,
    # Data survives the next release, and the rollback.
    "a renamed field does not read as empty": renamed_field_is_not_empty,
    "an older release keeps a new field of a value": partial(older_release_keeps_field, part="value"),
    "an older release keeps a new field of a row": partial(older_release_keeps_field, part="row"),
    "an older release does not ignore a new field of a message": older_release_keeps_field_of_message,
    "a recorded reply survives a change of its type": recorded_reply_keeps_its_fields,
    # Nothing is dropped in silence.
    "a rejection that no sender handles raises a condition": rejection_is_reported,
    "a query does not omit an entity without valid terms": query_has_entity_without_terms,
    "a query notices a function that has changed without its version": query_notices_changed_function,
    "a follower of an empty key does not get the next entity's log": follower_of_empty_key_is_authorised_again,
    "a reader does not pass to the key's next entity": reader_stays_with_its_entity,
}
