"""Replies, calls whose caller runs again, the errors of handlers, and rejected messages."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from string import ascii_lowercase
from uuid import UUID

import pytest
from funk_cluster import CallError, FunkError, Rejection, _pools, _running, transaction
from funk_cluster._messages import Envelope, pack
from funk_cluster.testing import Cluster
from kinds import Relay, Reserve, Reserved, stock
from payments import Fail, Pay, Reverse, Settle, bills, tills, wallets
from test_kinds import CLIENT, noted

pytestmark = pytest.mark.usefixtures("outside")


def test_a_call_without_a_reply_type_returns_the_declared_or_annotated_one(key: str) -> None:
    assert wallets.call_sync(key, Pay(3)) == 3
    assert stock.call_sync(key, Reserve(key)) == Reserved(key)
    assert stock.call_sync(key, Relay([])) == [key]


def test_a_reply_of_another_type_than_declared_commits_nothing(key: str) -> None:
    with pytest.raises(CallError, match="500"):
        wallets.call_sync(key, Fail("reply", 0))
    wallets.call_sync(key, Pay(1))
    assert noted(wallets, key, 1) == ["paid 1"]


def test_bytes_are_sent_and_returned_as_they_are(key: str) -> None:
    assert wallets.call_sync(key, Reverse(b"\xff\0")) == b"\0\xff"
    with transaction(key) as sender:
        sender.send(wallets, key, Reverse(b"\xfe"))
    assert noted(wallets, key, 2) == ["ff00", "fe"]
    assert Envelope(b'{"data": "from TypeScript", "encoding": "text"}').open(str) == "from TypeScript"


@pytest.mark.parametrize("cause", ["request", "call", "message", "timer", "step", "timer:pool", "step:pool"])
def test_two_equal_calls_each_take_effect_once_when_their_caller_runs_again(fastapi: Cluster, key: str, cause: str) -> None:
    if cause == "request":
        assert [fastapi.post(f"/bills/{key}", headers=CLIENT | {"idempotency-key": "a"}).status_code for _ in range(2)] == [503, 200]
    elif cause == "call":
        with pytest.raises(CallError, match="503"):
            bills.call_sync(key, Settle(), idempotency_key="a")
        bills.call_sync(key, Settle(), idempotency_key="a")
    with transaction(key, kind=bills) as bill:
        if cause == "message":
            bill.send(bills, key, Settle())
        elif cause.startswith("timer"):
            bill.set_timer(cause.replace("timer", "settle"), after=0)
        elif cause.startswith("step"):
            bill.start_job(cause.replace("step", "settle"))
    assert noted(bills, key, 1) == ["[10, 20]"]
    assert wallets.call_sync(key, Pay(0)) == 20


def test_the_call_of_a_route_without_a_key_takes_effect_once(server: Cluster, key: str) -> None:
    responses = [server.post("/pay", params={"wallet": key}, headers=CLIENT | {"idempotency-key": key + name}) for name in "aab"]
    assert [response.json() for response in responses] == [100, 100, 200]


def test_a_thread_of_a_pool_has_the_cause_only_for_the_work_of_that_request() -> None:
    _pools.pass_on_causes()
    with ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(1) as inner:
        with _running.caused_by("a"):
            assert pool.submit(lambda: inner.submit(_running.cause_headers).result()).result()["funk-cause"] == "a"
            assert Context().run(pool.submit, _running.cause_headers).result() == {}
        assert pool.submit(_running.cause_headers).result() == {}


def test_a_task_that_outlives_its_failed_handler_does_not_repeat_a_call(key: str) -> None:
    with transaction(key, kind=bills) as bill:
        bill.set_timer("straggle", after=0)
    assert noted(bills, key, 1) == ["10"]


def test_a_message_with_a_set_has_the_same_bytes_in_every_process() -> None:
    assert json.loads(pack(Pay(1, {*ascii_lowercase})))["data"]["tags"] == [*ascii_lowercase]


@pytest.mark.parametrize(
    ("how", "status"), [("own", 410), ("own", 502), ("own", 503), ("callee", 504), ("fastapi", 503), ("flask", 409), ("django", 404)]
)
def test_the_error_of_a_handler_reaches_its_caller_without_a_retry(
    servers: dict[str, Cluster], monkeypatch: pytest.MonkeyPatch, key: str, how: str, status: int
) -> None:
    if how in servers:
        monkeypatch.setenv("FUNK_STATE_URL_FILE", servers[how].get("/url/any/url_file").json())
    with pytest.raises(CallError) as raised:
        wallets.call_sync(key, Fail(how, status))
    assert (raised.value.status, raised.value.message, raised.value.is_handled) == (status, "declined", True)


@pytest.mark.parametrize("how", ["own", "fastapi"])
def test_a_rejected_message_changes_nothing_frees_the_inbox_and_is_reported(key: str, how: str) -> None:
    receiver = f"{key} é"
    with transaction(key, kind=bills) as bill:
        bill.send(wallets, receiver, Fail(how, 409))
        bill.send(wallets, receiver, Pay(1))
    assert noted(wallets, receiver, 1) == ["paid 1"]
    assert noted(bills, key, 1) == [repr((Fail(how, 409), Rejection("wallet", receiver, 409, "declined")))]


@pytest.mark.parametrize(("how", "status"), [("own", 429), ("own", 503), ("sdk", 400), ("callee", 409)])
def test_any_other_failure_of_a_message_is_retried(key: str, how: str, status: int) -> None:
    with transaction(key) as sender:
        sender.send(wallets, key, Fail(how, status))
        sender.send(wallets, key, Pay(1))
    assert noted(wallets, key, 1) == ["run 2"]


def test_a_route_responds_with_its_own_error_or_with_the_detail_of_its_callee(fastapi: Cluster, key: str) -> None:
    responses = [fastapi.post(f"/tills/1?wallet={wallet}", headers=CLIENT) for wallet in ("", key)]
    assert [(one.status_code, one.json()["detail"]) for one in responses] == [(409, "closed"), (429, {"need": 5})]


def test_an_int_or_a_uuid_stands_for_its_text() -> None:
    for kind, id in ((tills, random.getrandbits(128)), (wallets, UUID(int=random.getrandbits(128)))):
        with transaction(id, kind=kind) as sender:
            assert sender.key == str(id)
            sender.send(kind, id, Pay(1))
        assert noted(kind, str(id), 1) == ["paid 1"]
        assert kind.call_sync(id, Pay(1)) == 2


@pytest.mark.parametrize(("wrong", "reason"), [("07", "write it as '7'.*404"), ("x", "not valid.*404"), ("", "cannot be empty.*400")])
def test_no_way_to_an_entity_takes_an_invalid_key(fastapi: Cluster, key: str, wrong: str, reason: str) -> None:
    with transaction(key) as sender:
        for reach in (
            lambda: tills.call_sync(wrong, Pay(1)),
            lambda: sender.call(tills, wrong, Pay(1)),
            lambda: sender.send(tills, wrong, Pay(1)),
            lambda: tills.job_result_sync(wrong, "job"),
            lambda: transaction(wrong, kind=tills),
        ):
            with pytest.raises(FunkError, match=reason):
                reach()
    if wrong:
        assert fastapi.post(f"/tills/{wrong}", headers=CLIENT).status_code == 404


def test_a_message_that_leads_to_an_invalid_key_is_rejected(key: str) -> None:
    with transaction(key) as sender:
        sender.send(wallets, key, Fail("key", 503))
        sender.send(wallets, key, Pay(1))
    assert noted(wallets, key, 1) == ["paid 1"]
