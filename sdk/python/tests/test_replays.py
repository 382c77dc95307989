"""A later attempt of a job takes the path of the first, whatever has changed since."""

import time
from itertools import islice

import pytest
from funk_cluster import CallError, FunkError, JobFailed, transaction
from funk_cluster.testing import Cluster
from replays import Effects, Order, Pay, purchases

pytestmark = pytest.mark.usefixtures("outside")


def start(key: str, job: str, order: Order | None = None, attempts: int = 2) -> None:
    with transaction(key, kind=purchases) as entity:
        entity.set(order or Order())
        entity.start_job(job, attempts=attempts, backoff=0.01)


def run(funk: Cluster, key: str, job: str, *sleeps: str, order: Order | None = None) -> list[str]:
    start(key, job, order)
    for name in sleeps:
        funk.skip_wait(purchases, key, job, name)
    purchases.job_result_sync(key, job, timeout=60)
    return purchases.call_sync(key, Effects())


def stored(key: str) -> tuple[Order, list[str]]:
    with transaction(key, kind=purchases) as entity:
        return entity.get(), [entry.value for entry in entity.log("notes", str).read()]


def test_a_job_stays_in_the_branch_whose_condition_it_has_changed(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "branch", "pause") == ["charge", "ship"]
    assert stored(key) == (Order("paying"), [])


def test_a_retry_passes_the_guard_that_the_job_has_closed(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "guard") == ["charge", "charge", "ship"]


@pytest.mark.parametrize("how", ["at-once", "after-a-step"])
def test_a_copy_that_is_stored_twice_has_each_change_once(fastapi: Cluster, key: str, how: str) -> None:
    run(fastapi, key, f"twice:{how}", "pause")
    assert stored(key)[0].count == 2


def test_a_value_that_was_read_outlasts_a_wait(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "payout", "pause", order=Order(count=50)) == ["pay 50"]
    assert stored(key)[0].count == 0


def test_a_row_that_was_read_outlasts_a_wait(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "invoice", "pause") == ["make 1", "mail 1"]


def test_a_loop_may_count_its_rounds_in_the_entity(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "bill", "month-0", "month-1", "month-2") == ["bill 0", "bill 1", "bill 2"]
    with transaction(key, kind=purchases) as entity:
        entity.commit()
        notes = [entry.value for entry in islice(entity.log("notes", str).tail(recheck=lambda: True), 4)]
    assert notes == ["month 0", "month 1", "month 2", "end"]


def test_a_loop_may_remove_the_items_that_it_goes_through(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "ship-all", "after-figs", "after-tea", order=Order(items=["figs", "tea"])) == ["figs", "tea"]
    assert stored(key)[0].items == []


def test_a_job_that_polls_sees_a_change(fastapi: Cluster, key: str) -> None:
    start(key, "poll")
    while not purchases.call_sync(key, Effects()):
        time.sleep(0.02)
    purchases.call_sync(key, Pay())
    fastapi.skip_wait(purchases, key, "poll", "poll-1")
    assert purchases.job_result_sync(key, "poll", timeout=60) == 1


def test_a_job_without_steps_continues_from_what_it_has_saved(fastapi: Cluster, key: str) -> None:
    assert run(fastapi, key, "progress") == ["part 0", "part 1", "part 2", "part 2"]
    assert stored(key)[0].count == 3


@pytest.mark.parametrize("job", ["refund", "refund-in-tasks", "refund-in-threads"])
def test_a_step_does_not_run_again_once_the_job_has_acted_on_its_error(key: str, job: str) -> None:
    start(key, job)
    with pytest.raises(JobFailed, match="after acting on it.*ship has failed"):
        purchases.job_result_sync(key, job, timeout=60)
    assert purchases.call_sync(key, Effects()) == ["ship", "refund"]


@pytest.mark.parametrize("form", ["task", "thread"])
def test_a_step_runs_again_although_a_sibling_has_gone_on(fastapi: Cluster, key: str, form: str) -> None:
    assert run(fastapi, key, f"siblings-{form}") == ["tea", "figs", "tea"]


@pytest.mark.parametrize("form", ["task", "thread"])
def test_parallel_steps_finish_in_the_same_order_in_each_attempt(fastapi: Cluster, key: str, form: str) -> None:
    assert run(fastapi, key, f"first-{form}", "pause") == ["book y", "confirm y"]


@pytest.mark.parametrize("how", ["buffered", "sent"])
def test_an_unawaited_step_leaves_the_last_changes_to_the_end_of_the_job(key: str, how: str) -> None:
    job = f"unawaited:{how}"
    start(key, job, attempts=1)
    with pytest.raises(JobFailed, match="mail has failed"):
        purchases.job_result_sync(key, job, timeout=60)
    assert stored(key) == (Order(), [])
    with transaction(key, kind=purchases) as entity:
        assert entity.resume_job(job)
    purchases.job_result_sync(key, job, timeout=60)
    assert stored(key) == (Order(count=1), ["done"])


def test_a_handler_that_drops_the_refusal_of_a_signal_is_rejected(key: str) -> None:
    with pytest.raises(CallError, match="'poll' has not accepted 'paid'") as raised:
        purchases.call_sync(key, Pay())
    assert (raised.value.status, stored(key)[0].status) == (409, "new")


def test_a_refusal_is_false_unless_it_is_dropped(key: str) -> None:
    with transaction(key, kind=purchases) as entity:
        assert entity.signal_job("poll", "paid", True) is False
        _ = entity.send_event("poll", "item", 1)
        with pytest.raises(FunkError, match="assign it to `_`"):
            entity.signal_job("poll", "paid", True)
        with pytest.raises(FunkError, match="'item'"):
            entity.send_event("poll", "item", 1)


def test_the_changes_before_a_job_gives_up_are_committed(fastapi: Cluster, key: str) -> None:
    with pytest.raises(JobFailed, match="late"):
        run(fastapi, key, "give-up")
    assert stored(key) == (Order("refund-due"), ["refund"])
