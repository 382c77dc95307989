"""Steps, waits, retries and timers that repeat, under each server."""

import time
from datetime import UTC, timedelta
from itertools import islice

import pytest
from funk_cluster import FunkError, Kind, check_cron_sync, transaction
from funk_cluster.testing import Cluster
from processes import AskRuns, Hold, Ticket, by_price, flows, tickets

FORMS = pytest.mark.parametrize("form", ["task", "thread"])


def noted(key: str, count: int) -> list[str]:
    with transaction(key, kind=flows) as flow:
        flow.commit()
        return [entry.value for entry in islice(flow.log("notes", str).tail(recheck=lambda: True), count)]


def ended(key: str, job: str) -> tuple[list[str], list[str]]:
    """The value and the notes, once the job has ended."""
    while True:
        with transaction(key, kind=flows) as flow:
            if not flow.has_job(job):
                return flow.get(), [entry.value for entry in flow.log("notes", str).read()]
        time.sleep(0.02)


@FORMS
@pytest.mark.usefixtures("beside")
def test_a_step_keeps_its_id_and_its_result_and_a_wait_times_out(key: str, form: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.start_job(f"{form}:0.05", backoff=0.01)
    assert ended(key, f"{form}:0.05") == (["once"], ["reserved in attempt 2", "got None in attempt 1"])
    with transaction(key, kind=flows) as flow:
        assert not flow.signal_job(f"{form}:0.05", "payment", Hold("late"))


@FORMS
@pytest.mark.usefixtures("outside")
def test_an_early_signal_is_kept_unless_it_is_rolled_back(key: str, form: str) -> None:
    job = f"{form}:3600"
    with transaction(key, kind=flows) as flow:
        flow.start_job(job, backoff=0.01)
        flow.commit()
        assert flow.signal_job(job, "payment", Hold("undone"))
        flow.rollback()
        assert [flow.signal_job(job, "payment", Hold(id)) for id in ("first", "second")] == [True, False]
        with pytest.raises(TypeError, match="timeout"):
            flow.signal_job(job, "other", None)
    value, [reserved, paid] = ended(key, job)
    # On a busy machine the job's sleep is over before it can end the attempt.
    assert (value, reserved, paid.partition(" in attempt")[0]) == (["once"], "reserved in attempt 2", "got Hold(id='first')")


@FORMS
@pytest.mark.parametrize("how", ["return", "continue"])
@pytest.mark.usefixtures("beside")
def test_a_job_that_catches_everything_still_waits(key: str, form: str, how: str) -> None:
    job = f"careless-{form}:{how}"
    with transaction(key, kind=flows) as flow:
        flow.start_job(job, attempts=1)
    while not flows.call_sync(key, AskRuns(), list[str]):
        time.sleep(0.02)
    with transaction(key, kind=flows) as flow:
        assert flow.signal_job(job, "go", "signal")
    assert ended(key, job) == ([], ["begun", "signal"])


@pytest.mark.parametrize(
    ("how", "attempts", "reason"),
    [
        ("give-up", None, ": sold out: 100%"),
        ("error", 2, "ConnectionError: attempt 2"),
        ("caught", 1, ": went on"),
        ("twice", 1, "reserve"),
        ("untyped", 1, "(Hold) would read back as dict"),
    ],
)
# The other server has --job, from whose responses the proxy takes no reason.
@pytest.mark.parametrize("server", ["flask"], indirect=True)
@pytest.mark.usefixtures("beside")
def test_a_job_that_fails_for_good_leaves_no_half_step_and_tells_why(key: str, how: str, attempts: int | None, reason: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.start_job(f"doomed:{how}", attempts=attempts, max_backoff=timedelta(milliseconds=10))
    value, [note] = ended(key, f"doomed:{how}")
    assert (value, note.startswith(f"doomed:{how}: ")) == ([], True)
    assert reason in note


@pytest.mark.usefixtures("beside")
def test_a_timer_repeats_and_handlers_know_their_attempt(key: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.set_repeating_timer("tick", every=0.1)
        flow.send(flows, f"{key}/other", Hold("a"))
    assert noted(key, 3) == ["attempt 1", "attempt 2", "attempt 1"]
    assert noted(f"{key}/other", 1) == ["attempt 2: False"]


@pytest.mark.usefixtures("outside")
def test_a_cron_expression_has_a_zone(key: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.set_repeating_timer("tick", cron="30 9 1 1 *", zone="Etc/GMT+5")
        due = flow.timer("tick")
        assert due and f"{due.astimezone(UTC):%m-%d %H:%M}" == "01-01 14:30"
        with pytest.raises(ValueError, match="either"):
            flow.set_repeating_timer("tick", every=1, zone="Europe/Berlin")
        flow.set_repeating_timer("tick", cron="30 9")
        with pytest.raises(FunkError, match="400"):
            flow.commit()
        flow.rollback()


@pytest.mark.usefixtures("outside")
def test_a_job_on_a_route_cannot_fail_for_good(key: str) -> None:
    with transaction(key) as entity, pytest.raises(TypeError, match="needs a Kind"):
        entity.start_job("1", attempts=1)
    with pytest.raises(TypeError, match=r"\(job, reason\)"):
        Kind("kind").on_job_failed(lambda job: None)  # type: ignore[type-var, misc, arg-type]


def test_threads_run_in_parallel_and_a_test_skips_their_waits(beside: Cluster, key: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.ensure_job("branches", attempts=1)
        with pytest.raises(FunkError, match="commit"):
            flows.job_result_sync(key, "branches")
    beside.skip_wait(flows, key, "branches", "divide")
    with pytest.raises(TimeoutError):
        flows.job_result_sync(key, "branches", timeout=0.01)
    beside.skip_wait(flows, key, "branches")
    assert flows.job_result_sync(key, "branches", Hold, timeout=60) == Hold("aabbccquick")
    with pytest.raises(FunkError, match="has ended"):
        beside.skip_wait(flows, key, "branches")


@pytest.mark.usefixtures("outside")
def test_a_scheduled_timer_knows_its_time_and_an_expression_can_be_checked(key: str) -> None:
    flows.schedule(key, "planned", cron="* * * * * *")
    assert noted(key, 1) == ["000000"]
    check_cron_sync("0 9 * * *", "Etc/GMT+5")
    with pytest.raises(ValueError, match="cannot be read"):
        check_cron_sync("0 25 * * *")


@pytest.mark.usefixtures("outside")
def test_a_part_of_a_tuple_bounds_a_count(key: str) -> None:
    for number, owner in enumerate([key, key, f"{key}x"]):
        with transaction(f"{key}-{number}", kind=tickets) as ticket:
            ticket.set(Ticket(owner, number))
    assert by_price.count_sync(from_=(key,), through=(key,)) == 2
    assert by_price.count_sync(after=(key,), through=(f"{key}x",)) == by_price.count_sync(prefix=(key,), up_to=1) == 1


@pytest.mark.usefixtures("outside")
def test_steps_that_the_job_has_cancelled_do_not_run_again(key: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.start_job("cancelling", attempts=1)
    assert flows.job_result_sync(key, "cancelling", timeout=50) == ["card", "hotel", "undo"]


@pytest.mark.usefixtures("outside")
def test_stored_outcomes_take_no_request_and_repeat_no_change_but_still_count_events_and_use_up_their_names(key: str) -> None:
    with transaction(key, kind=flows) as flow:
        flow.start_job("replayed", attempts=2, backoff=0.01)
    *notes, failure = noted(key, 4)
    assert notes == ["True [255, 'é', None, 1]", "event 2", "False [255, 'é', None, 1]"]
    assert '"small" twice' in failure
