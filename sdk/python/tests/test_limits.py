"""Steps with a limit. The example in examples/python/mail also shows several nodes and faults."""

import math
from datetime import timedelta
from typing import Any

import pytest
from funk_cluster import Limit, Step, transaction
from funk_cluster.testing import Cluster
from limited import queues


def start(key: str, *jobs: str) -> None:
    with transaction(key, kind=queues) as queue:
        for job in jobs:
            queue.start_job(job, attempts=1, backoff=0.01)


def run(key: str, job: str) -> Any:
    start(key, job)
    return queues.job_result_sync(key, job, timeout=120)


def first_note(key: str) -> str:
    with transaction(key, kind=queues) as queue:
        queue.commit()
        return next(iter(queue.log("notes", str).tail(recheck=lambda: True))).value


@pytest.mark.usefixtures("outside")
class TestJobs:
    @pytest.mark.parametrize("form", ["task", "thread"])
    def test_steps_reach_their_concurrency_and_that_of_their_keys_and_no_more(self, key: str, form: str) -> None:
        assert run(key, f"bounded-{form}") == [3, 2]

    @pytest.mark.long
    def test_each_of_more_steps_than_an_entity_can_queue_runs_once(self, key: str) -> None:
        assert run(key, "many") == [70, 70]

    def test_a_limited_step_uses_no_permit_and_the_timeout_of_a_race_ends_its_time_in_the_queue(self, fastapi: Cluster, key: str) -> None:
        start(key, "late")
        fastapi.skip_wait(queues, key, "late", "second")
        assert queues.job_result_sync(key, "late") is True

    def test_a_retry_counts_and_skipped_time_refills_a_rate(self, fastapi: Cluster, key: str) -> None:
        start(key, "retried")
        # Only a retry that has queued has time to skip.
        assert first_note(key) == "failing"
        fastapi.skip_wait(queues, key, "retried", "flaky")
        assert queues.job_result_sync(key, "retried") == 2

    def test_a_limited_step_inside_another_ends_the_attempt_without_using_one_up(self, key: str) -> None:
        assert run(key, "nested") == ["attempt"] * 3

    @pytest.mark.parametrize("job", ["leave:error", "leave:timeout", "leave:cancel", "leave:race", "fail"])
    def test_a_step_without_a_result_frees_its_place_while_its_attempt_continues(self, key: str, job: str) -> None:
        start(key, "next", job)
        queues.job_result_sync(key, "next")
        if job == "fail":
            assert first_note(key) == "undone"


@pytest.mark.parametrize(
    "numbers",
    [
        *({"concurrency": number} for number in (0, 1.5, True, "1")),
        {"per_key": 10_001},
        *({"rate": rate} for rate in (5, (0, 1), (1_000_001, 1), (1, 0.001), (1, math.nan), (1, timedelta(days=32)))),
    ],
)
def test_invalid_numbers_fail_at_once(numbers: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="must be"):
        Limit("mail", **numbers)


def test_invalid_names_and_keys_fail_at_once() -> None:
    for name in ("", "a b", "mail\n", "x" * 65):
        with pytest.raises(ValueError, match="name of a limit"):
            Limit(name)
    with pytest.raises(ValueError, match="has 130"):
        Limit("mail").key("é" * 65)
    with pytest.raises(TypeError, match="not NoneType"):
        Limit("mail").key(None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be a Limit"):
        Step(str, limit="mail")  # type: ignore[arg-type]
