"""Jobs with an argument and a result, and their children."""

import asyncio
import itertools

import pytest
from families import Count, Page, books, pages
from funk_cluster import FunkError, JobFailed, transaction

pytestmark = pytest.mark.usefixtures("outside")
DAY = 86_400


def notes(key: str, count: int) -> list[str]:
    """Waits until there are so many, and returns all."""
    with transaction(key, kind=pages) as page:
        page.commit()
        log = page.log("notes", str)
        list(itertools.islice(log.tail(recheck=lambda: True), count))
        return sorted(entry.value for entry in log.last(1000))


def test_overlapping_runs_of_one_key_have_their_own_results(key: str) -> None:
    async def run_all() -> list[Count]:
        return [*await asyncio.gather(*(pages.run(key, "count", Page("a " * words, 0.2), timeout=120) for words in (1, 2, 3)))]

    assert asyncio.run(run_all()) == [Count(1), Count(2), Count(3)]


def test_a_retry_gets_the_same_run_and_a_client_can_come_back(key: str) -> None:
    run = pages.start_sync(key, "count", Page("a b"), idempotency_key="k")
    assert pages.run_sync(key, "count", {"text": "a b"}, idempotency_key="k") == pages.run_result_sync(key, run) == Count(2)
    with pytest.raises(FunkError, match="another argument") as refused:
        pages.run_sync(key, "count", Page("c"), idempotency_key="k")
    assert (refused.value.status, notes(key, 1)) == (422, ["a b"])


def test_a_step_that_runs_again_gets_the_same_run(key: str) -> None:
    assert (books.run_sync(key, "retried", Page("a b")), notes(key, 1)) == (2, ["a b"])


def test_a_run_without_a_result_raises(key: str) -> None:
    with pytest.raises(JobFailed, match="the page is empty"):
        pages.run_sync(key, "count", Page(""))
    with pytest.raises(JobFailed, match="cannot be stored"):
        pages.run_sync(key, "misspell")
    run = pages.start_sync(key, "count", Page("a", DAY))
    with pytest.raises(TimeoutError, match=run):
        pages.run_result_sync(key, run, timeout=0.1)
    with pytest.raises(JobFailed, match="no such run"):
        pages.run_result_sync("other", run)
    with transaction(key, kind=pages) as page:
        page.cancel_job(run)
    with pytest.raises(JobFailed, match="cancelled"):
        pages.run_result_sync(key, run)


def test_mistakes_of_the_caller_fail_before_anything_starts(key: str) -> None:
    with pytest.raises(FunkError, match="no handler for the job cuont"):
        pages.run_sync(key, "cuont")
    with pytest.raises(ValueError, match="Page"):
        pages.run_sync(key, "count", 7)
    with pytest.raises(TypeError, match="takes no argument"):
        pages.run_sync(key, "erase", 7)
    with transaction(key, kind=pages) as page, pytest.raises(FunkError, match=r"commit\(\) first"):  # noqa: PT012
        page.log("notes", str).last(1)
        pages.run_sync(key, "erase")


def test_a_job_that_needs_a_model_fails_for_good_without_an_argument(key: str) -> None:
    with transaction(key, kind=pages) as page:
        page.start_job("count")
    with pytest.raises(JobFailed, match="takes a Page, which start_job cannot give"):
        pages.job_result_sync(key, "count")


def test_a_run_that_finds_no_room_until_its_timeout_is_not_repeated(key: str) -> None:
    for _ in range(32):
        pages.start_sync(key, "count", Page("a", DAY))
    with pytest.raises(FunkError, match="at most 32 runs") as refused:
        pages.run_sync(key, "count", Page("b"), timeout=0.2)
    assert refused.value.status == 429


def test_a_run_may_delete_its_entity(key: str) -> None:
    assert pages.run_sync(key, "erase") is None


@pytest.mark.parametrize(("suffix", "result"), [("text", "text"), ("odd", None)])
def test_what_any_job_returns_is_its_result_if_that_can_be_stored(key: str, suffix: str, result: str | None) -> None:
    with transaction(key, kind=pages) as page:
        page.start_job(f"plain:{suffix}")
    assert pages.job_result_sync(key, f"plain:{suffix}") == result


def test_each_of_more_children_than_an_entity_runs_at_once_runs_once(key: str) -> None:
    texts = sorted(f"page {number}" for number in range(50))
    assert books.run_sync(key, "total", [Page(text) for text in texts], timeout=120) == 100
    assert notes(key, 50) == texts


def test_a_child_that_fails_ends_its_parent_and_its_siblings_compensate(key: str) -> None:
    with pytest.raises(JobFailed, match="the child 'page-1' has failed: the page is empty"):
        books.run_sync(key, "total", [Page("a", DAY), Page("", 0.2)], timeout=120)
    assert "undo a: its parent has failed" in notes(key, 4)


def test_a_parent_can_handle_the_timeout_of_its_child(key: str) -> None:
    assert books.run_sync(key, "careful", Page("a", DAY), timeout=120) == "the child 'page' has failed: it has timed out after 500ms"


def test_the_child_that_loses_a_race_compensates(key: str) -> None:
    assert books.run_sync(key, "racing", timeout=120) == ["quick", 1]
    assert "undo slow: it has lost its race" in notes(key, 3)


def test_a_child_goes_on_while_an_error_of_its_task_group_is_retried(key: str) -> None:
    assert (books.run_sync(key, "grouped", timeout=120), notes(key, 2)) == (2, ["a b", "beside"])


def test_branches_wait_at_the_same_time_and_one_can_be_cancelled(key: str) -> None:
    run = books.start_sync(key, "waiting")
    with transaction(key, kind=books) as book:
        book.commit()
        assert next(iter(book.log("notes", str).tail(recheck=lambda: True))).value == "slept"
        assert book.signal_job(run, "kept", 7)
    assert books.run_result_sync(key, run, timeout=120) == [7, True]
