"""The manual's patterns, and a job with versions, through a restart with a newer program. All tests share that restart."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx2
import pytest
from conftest import PATIENT
from funk_cluster import FunkError
from funk_cluster._steps import in_version, with_version
from funk_cluster.testing import Cluster, start
from patterns import sales


@dataclass
class Rollout:
    cluster: Cluster
    # A request that was awaiting its job when the node restarted.
    request: Future[httpx2.Response]


def await_notes(cluster: Cluster, path: str, count: int = 1) -> list[str]:
    while len(notes := cluster.get(path).json()) < count:
        time.sleep(0.02)
    return list(notes)


def pay(cluster: Cluster, sale: str, payment: str) -> None:
    cluster.post("/webhook", params={"sale": sale, "payment": payment}).raise_for_status()


@pytest.fixture(scope="module")
def rollout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rollout]:
    folder = tmp_path_factory.mktemp("rollout")
    server = ["uvicorn", "on_rollout:app", "--app-dir", str(Path(__file__).parent / "apps"), "--port", "{port}", "--log-level", "warning"]
    with ThreadPoolExecutor() as pool, start([*PATIENT.split(), "--shards", "4", "--", *server], cwd=folder) as cluster:
        request = pool.submit(cluster.post, "/ask?chat=asking", timeout=120)
        for path in ("/chats/old/quote", "/sales/prompt", "/sales/late"):
            cluster.post(path).raise_for_status()
        cluster.skip_wait(sales, "late", "checkout", "outcome")
        for path in ("/chats/asking", "/chats/old", "/sales/late"):
            await_notes(cluster, path)
        for sale in ("prompt", "late") * 2:
            pay(cluster, sale, "first")
        (folder / "version").write_text("2")
        cluster.restart()
        yield Rollout(cluster, request)


def test_a_request_gets_the_result_of_a_job_that_has_run_once(rollout: Rollout) -> None:
    rollout.cluster.post("/chats/asking/answer?signal=model").raise_for_status()
    assert rollout.request.result().raise_for_status().json() == "hello"
    assert rollout.cluster.get("/chats/asking").json() == ["asked"]


@pytest.mark.parametrize(("sale", "notes"), [("prompt", ["sold first"]), ("late", ["timed out", "refunded first"])])
def test_each_payment_ends_as_one_sale_or_one_refund(rollout: Rollout, sale: str, notes: list[str]) -> None:
    cluster, path = rollout.cluster, f"/sales/{sale}"
    if sale == "late":
        cluster.skip_wait(sales, sale, "checkout", "release")
    assert await_notes(cluster, path, len(notes)) == notes
    for payment in ("first", "2/é"):
        pay(cluster, sale, payment)
    assert await_notes(cluster, path, len(notes) + 1) == [*notes, "refunded 2/é"]


def test_a_job_knows_its_first_version_and_migrates_older_results(rollout: Rollout) -> None:
    cluster = rollout.cluster
    cluster.post("/chats/new/quote").raise_for_status()
    await_notes(cluster, "/chats/new")
    for key, version in [("old", 1), ("new", 2)]:
        cluster.post(f"/chats/{key}/quote?signal=accept").raise_for_status()
        assert cluster.get(f"/results?chat={key}&job=quote").json() == [version, 300, 300]


def test_a_newer_result_is_declined_and_bytes_that_look_like_one_are_not() -> None:
    with pytest.raises(FunkError, match=r"version 3.*\(501\)"):
        in_version(2, with_version(3, b"1"), int, None)
    assert with_version(1, b"1") == in_version(2, with_version(1, b"1"), int, None) == b"1"
    assert in_version(1, with_version(1, b"funk:v3\n"), bytes, None) == b"funk:v3\n"
