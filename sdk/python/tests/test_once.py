"""A job takes effect as if it had run once, and loses no error."""

import time
from pathlib import Path

import pytest
from forks import Runs, plain, reverted, seats
from funk_cluster import FunkError, JobFailed, Kind, transaction
from funk_cluster.testing import start

pytestmark = pytest.mark.usefixtures("outside")


def run(key: str, job: str, attempts: int | None = None, kind: Kind[dict[str, int]] = plain) -> object:
    with transaction(key, kind=kind) as entity:
        entity.start_job(job, attempts=attempts, backoff=0.01)
    return kind.job_result_sync(key, job, timeout=60)


def value(key: str, kind: Kind[dict[str, int]] = plain) -> dict[str, int]:
    with transaction(key, kind=kind) as entity:
        return entity.get()


@pytest.mark.parametrize("job", ["tasks:task", "tasks:gather", "tasks:nested", "tasks:action", "threads:task", "tasks:observed", "threads:observed"])
def test_a_failed_step_runs_again_unless_the_job_has_taken_its_error(key: str, job: str) -> None:
    run(key, job)
    assert sorted(plain.call_sync(key, Runs())) == ["figs", "tea", "tea"][: 2 if job.endswith("observed") else 3]


@pytest.mark.parametrize(
    ("job", "reason"),
    [
        ("forgotten", "has not awaited 'pause'"),
        ("cancelled", "the job raised CancelledError"),
        ("exhausted-iterator", "StopIteration"),
        ("group", "parcels: ZeroDivisionError: .*; ConnectionError: the carrier is down"),
    ],
)
def test_the_error_of_a_job_counts_and_names_its_cause(key: str, job: str, reason: str) -> None:
    with pytest.raises(JobFailed, match=reason):
        run(key, job, attempts=1)


@pytest.mark.parametrize(
    "job",
    [
        *(f"raise-task:{what}{how}" for what in ("CancelledError", "SystemExit") for how in ("", "-timed")),
        *(f"raise-thread:{what}" for what in ("TimeoutError", "CancelledError", "SystemExit")),
    ],
)
def test_any_exception_of_an_action_uses_up_a_try(key: str, job: str) -> None:
    with pytest.raises(JobFailed, match=job.partition(":")[2].removesuffix("-timed")):
        run(key, job)
    assert len(plain.call_sync(key, Runs())) == 2


def test_changes_messages_and_calls_outside_steps_take_effect_once(key: str) -> None:
    assert run(key, "outside") == 1
    # Messages arrive in order.
    while "last" not in (received := value(f"{key}-other")):
        time.sleep(0.02)
    assert (value(key), received) == ({"changed": 1}, {"called": 1, "sent": 1, "last": 1})


@pytest.mark.parametrize("kind", [plain, reverted], ids=str)
def test_a_job_overwrites_no_change_that_it_has_not_seen(key: str, kind: Kind[dict[str, int]]) -> None:
    with transaction(key, kind=kind) as entity:
        entity.set({"packed": 0})
    run(key, "overwrite", attempts=1, kind=kind)
    assert (value(key, kind), plain.call_sync(key, Runs())) == ({"meanwhile": 1, "packed": 1}, ["read", "went on"])


@pytest.mark.parametrize("kind", [plain, reverted], ids=str)
def test_a_read_after_a_merged_write_gets_the_merged_value(key: str, kind: Kind[dict[str, int]]) -> None:
    with transaction(key, kind=kind) as entity:
        entity.set({"packed": 0})
    run(key, "reread", attempts=1, kind=kind)
    assert value(key, kind) == {"meanwhile": 2, "packed": 1}


def test_a_second_start_compensates_the_first_job(key: str) -> None:
    for starts in (1, 2):
        with transaction(key, kind=seats) as seat:
            seat.start_job("book")
        while plain.call_sync(key, Runs()).count("reserve") < starts:
            time.sleep(0.02)
    assert plain.call_sync(key, Runs()) == ["reserve", "release", "reserve"]


def test_only_a_cancellation_discards_a_kept_job(key: str) -> None:
    with pytest.raises(JobFailed):
        run(key, "raise-thread:TimeoutError")
    with transaction(key, kind=plain) as entity:
        entity.ensure_job("raise-thread:TimeoutError")
        assert not entity.has_job("raise-thread:TimeoutError")
    with pytest.raises(FunkError, match="resume_job"):
        run(key, "raise-thread:TimeoutError")
    with transaction(key, kind=plain) as entity:
        entity.cancel_job("raise-thread:TimeoutError")
        entity.start_job("raise-thread:TimeoutError")


@pytest.mark.long
def test_a_test_skips_a_wait_and_fires_a_timer_while_the_owner_is_replaced() -> None:
    command = "--shards 4 --hang-timeout 60 -- uvicorn on_failover:app --port {port} --log-level warning"
    with start(command, nodes=3, cwd=Path(__file__).parent / "apps") as funk:
        owner = funk.post("/alarms/a").raise_for_status().headers["funk-owner"]
        funk.skip_wait("alarm", "a", "snooze", "first")
        funk.kill(owner)
        funk.skip_wait("alarm", "a", "snooze", "second")
        funk.fire_timer("alarm", "a", "ring")
        assert funk.get("/alarms/a").json() == 1
