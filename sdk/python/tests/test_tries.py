"""Each try of a step is a transaction, failed jobs are kept, and unread signals are handed back."""

import asyncio
import math
from itertools import islice
from typing import Any

import pytest
from funk_cluster import JobFailed, Kind, Step, transaction
from funk_cluster._steps import Options, Retry
from funk_cluster.testing import Cluster
from tries import guarded, trials

FORMS = pytest.mark.parametrize("form", ["task", "thread"])
pytestmark = pytest.mark.usefixtures("outside")


def start(kind: Kind, key: str, job: str, attempts: int = 1) -> None:
    with transaction(key, kind=kind) as entity:
        entity.start_job(job, attempts=attempts, backoff=0.01)


def run(key: str, job: str, attempts: int = 1) -> Any:
    start(trials, key, job, attempts)
    return trials.job_result_sync(key, job)


def notes(key: str, kind: Kind = trials) -> list[str]:
    with transaction(key, kind=kind) as entity:
        return [entry.value for entry in entity.log("notes", str).read()]


def await_notes(kind: Kind, key: str, count: int) -> list[str]:
    with transaction(key, kind=kind) as entity:
        entity.commit()
        return [entry.value for entry in islice(entity.log("notes", str).tail(recheck=lambda: True), count)]


@FORMS
def test_parallel_steps_commit_only_their_last_try(key: str, form: str) -> None:
    assert run(key, f"credit-{form}") == [[3, 3], {"a": 1, "b": 1}, 6]
    assert sorted(notes(key)) == ["a 3", "after a 3", "after b 3", "b 3"]


@pytest.mark.parametrize(("how", "value"), [("write", 0), ("read", 1)])
def test_the_changes_of_a_thread_without_a_context_follow_the_only_try(key: str, how: str, value: int) -> None:
    assert (run(key, f"pool:{how}", attempts=2), notes(key)) == (value, ["help 2"])


def test_an_update_inside_a_step_stays_when_that_fails(key: str) -> None:
    assert (run(key, "nested"), notes(key)) == (1, [])


def test_a_try_that_has_read_an_outdated_value_fails_and_loses_no_update(key: str) -> None:
    assert run(key, "conflict") == [11, [True, 1], "committed"]


@FORMS
def test_a_try_that_times_out_or_loses_a_race_changes_nothing(key: str, form: str) -> None:
    late, winner = run(key, f"hang-{form}")
    assert "can no longer use the entity" in late
    assert (winner, notes(key)) == (None, [])


@FORMS
def test_the_steps_of_a_race_have_their_own_retries(key: str, form: str) -> None:
    assert run(key, f"race-{form}") == ["eager", 3]


@FORMS
def test_of_steps_that_end_at_once_only_the_winner_commits(key: str, form: str) -> None:
    assert [run(key, f"tie-{form}")] == notes(key)


def test_a_retry_and_a_signal_arrive_while_another_step_runs(beside: Cluster, key: str) -> None:
    start(trials, key, "beside")
    assert await_notes(trials, key, 2) == ["flaky 3", "after flaky 3"]
    with transaction(key, kind=trials) as trial:
        assert trial.signal_job("beside", "go", "signal")
    assert trials.job_result_sync(key, "beside") == "signal"


def test_retry_sees_the_original_error_and_the_job_its_stored_copy(key: str) -> None:
    *seen, dropped = run(key, "classify")
    assert seen == [[10_000, 1], [10_000, 2]]
    assert "classify the error inside the step" in dropped


@pytest.mark.parametrize(("kind", "job", "failures"), [(trials, "ship", 1), (guarded, "ship", 1), (guarded, "give-up", 2)])
def test_a_resumed_job_repeats_no_stored_step_and_keeps_its_ids(key: str, kind: Kind, job: str, failures: int) -> None:
    start(kind, key, job)
    for _ in range(failures):
        with pytest.raises(JobFailed):
            kind.job_result_sync(key, job)
        with transaction(key, kind=kind) as entity:
            assert [entity.resume_job(job), entity.resume_job(job)] == [True, False]
    runs = kind.job_result_sync(key, job)
    assert [(name, number) for name, number, _ in runs] == [("charge", 1), ("ship", 1), ("ship", 2), ("ship", 3)]
    assert len({id for *_, id in runs}) == 2


def test_a_parent_that_has_failed_with_its_child_asks_again(key: str) -> None:
    with pytest.raises(JobFailed, match="JobFailed"):
        run(key, "parent")
    with transaction(key, kind=trials) as trial:
        assert trial.resume_job("ship") and trial.resume_job("parent")
    assert trials.job_result_sync(key, "parent") == 4


def test_a_job_whose_result_cannot_be_stored_is_kept(key: str) -> None:
    with pytest.raises(JobFailed, match="cannot be stored"):
        run(key, "unstorable")
    with transaction(key, kind=trials) as trial:
        trial.set(1)
        assert trial.resume_job("unstorable")
    assert trials.job_result_sync(key, "unstorable") == ["charge"]


@pytest.mark.parametrize(
    ("retry", "decision"),
    [
        (lambda error, _: error.response, {"retry": "true"}),
        (lambda *_: None, {"retry": "true"}),
        (lambda *_: asyncio.sleep(0), {"retry": "true"}),
        (lambda *_: math.nan, {"retry": "true"}),
        (lambda *_: -1, {"delay": "0.000000"}),
        (lambda *_: 10**400, {"delay": "31536000.000000"}),
    ],
)
def test_a_faulty_retry_function_leaves_the_policy_in_force(retry: Retry, decision: dict[str, str]) -> None:
    assert Options.parse({"attempts": 3, "retry": retry}).parameters_after(OSError(), 1) == {"attempts": "3", **decision}


def test_a_plain_step_without_a_mark_needs_no_request_and_has_its_usual_id(key: str) -> None:
    runs, has_begun = run(key, "unmarked", attempts=2)
    tries = [["first", True, 1], ["second", False, 1], ["xxxxxxx", False, 1], ["xxxxxxx", True, 2], ["options", True, 1], ["changed", True, 1]]
    assert ([one[:3] for one in runs], runs[2][3], has_begun) == (tries, runs[3][3], True)
    assert notes(key) == ["first", "second", "xxxxxxx", "options", "own", "changed"]


def leave_unread(kind: Kind, key: str) -> None:
    with transaction(key, kind=kind) as entity:
        entity.start_job("deaf")
        assert entity.send_event("deaf", "item", {"count": 1}) and entity.signal_job("deaf", "raw", b"\xff") and entity.signal_job("deaf", "go", True)
    kind.job_result_sync(key, "deaf")


def test_unread_signals_are_handed_back(key: str) -> None:
    leave_unread(guarded, key)
    assert sorted(await_notes(guarded, key, 2)) == ["deaf item {'count': 1}", r"deaf raw b'\xff'"]
    with transaction(key, kind=guarded) as entity:
        assert entity.take_unread_signals("deaf") == []


def test_an_unread_signal_of_a_strict_kind_fails_one_test(fastapi: Cluster, key: str) -> None:
    leave_unread(trials, key)
    with pytest.raises(AssertionError, match=f'trial "{key}" "deaf"'):
        fastapi.check_signals()
    fastapi.check_signals()


def test_wrong_options_fail_at_once() -> None:
    with pytest.raises(TypeError, match="no option retries"):
        Step(str, retries=3)  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="positive"):
        Step(str, timeout=0)
    with pytest.raises(ValueError, match="version"):
        trials.job("other", version=0)
