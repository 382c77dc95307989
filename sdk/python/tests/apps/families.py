"""Runs and children, for test_runs.py."""

import asyncio
from dataclasses import dataclass
from typing import Any

from funk_cluster import AsyncJob, GiveUp, Job, JobFailed, Kind

books = Kind("book")
pages = Kind("page")
KINDS = [books, pages]


@dataclass
class Page:
    text: str
    seconds: float = 0


@dataclass
class Count:
    words: int


@pages.job("count")
async def count(job: AsyncJob, page: Page) -> Count:
    await job.step("note", lambda _: job.log("notes", str).append(page.text))
    if page.seconds:
        await job.sleep("pause", page.seconds)
    if not page.text:
        raise GiveUp("the page is empty")
    return Count(len(page.text.split()))


@pages.job("misspell")
async def misspell(job: AsyncJob) -> Count:
    return "no count"  # type: ignore[return-value]


@pages.job("erase")
async def erase(job: AsyncJob) -> None:
    job.delete()


@pages.job("plain")
async def plain(job: AsyncJob, suffix: str) -> Any:
    return object() if suffix == "odd" else suffix


@pages.on_job_failed
async def undo(job: AsyncJob, reason: str) -> None:
    if job.name == "count" and job.run_id:
        await job.step("undo", lambda _: job.log("notes", str).append(f"undo {job.argument.text}: {reason}"))


@books.job("total")
async def total(job: AsyncJob, content: list[Page]) -> int:
    counts = await asyncio.gather(*(job.run(f"page-{number}", pages, job.key, "count", page) for number, page in enumerate(content)))
    return sum(each.words for each in counts)


@books.job("careful")
def careful(job: Job, page: Page) -> str:
    try:
        job.run("page", pages, job.key, "count", page, timeout=0.5)
    except JobFailed as error:
        # The replay gets the same error.
        job.sleep("pause", 0.1)
        return str(error)
    return "counted"


@books.job("racing")
async def racing(job: AsyncJob) -> list[Any]:
    children = {name: job.child(pages, job.key, "count", Page(name, seconds)) for name, seconds in (("slow", 86_400), ("quick", 0.2))}
    winner = await job.race("first", steps=children)
    return [winner.name, winner.value.words] if winner else []


@books.job("grouped")
async def grouped(job: AsyncJob) -> int:
    async def flaky(_: str) -> None:
        await pages.run(job.key, "count", Page("beside"))
        if job.attempt == 1:
            raise OSError("the first attempt fails")

    async with asyncio.TaskGroup() as group:
        child = group.create_task(job.run("child", pages, job.key, "count", Page("a b", 1)))
        group.create_task(job.step("flaky", flaky))
    return int(child.result().words)


@books.job("waiting")
async def waiting(job: AsyncJob) -> list[Any]:
    """Gives one wait up while another stays pending."""
    dropped, kept = (asyncio.create_task(job.wait_for(name)) for name in ("dropped", "kept"))
    await asyncio.gather(job.sleep("short", 0.1), job.sleep("long", 0.3))
    dropped.cancel()
    await job.step("note", lambda _: job.log("notes", str).append("slept"))
    return [await kept, dropped.cancelled()]


@books.job("retried")
async def retried(job: AsyncJob, page: Page) -> int:
    async def call(_: str) -> int:
        words: int = (await pages.run(job.key, "count", page)).words
        if job.try_number == 1:
            raise OSError("the first try fails")
        return words

    return await job.step("call", call, int, backoff=0.01)
