"""Jobs whose later attempts must take the path of the first. The tests skip their sleeps, so each sleep ends an attempt."""

import asyncio
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, field
from functools import partial

from funk_cluster import AsyncEntity, AsyncJob, Call, GiveUp, Job, Kind

DAY = 86_400


@dataclass
class Order:
    status: str = "new"
    count: int = 0
    items: list[str] = field(default_factory=list)


@dataclass
class Note:
    text: str


@dataclass
class Effects(Call[list[str]]):
    pass


@dataclass
class Pay(Call[None]):
    pass


purchases = Kind("purchase", Order)
KINDS = [purchases]
# What has happened outside funk, by key.
effects: defaultdict[str, list[str]] = defaultdict(list)


def act(job: Job[Order] | AsyncJob[Order], effect: str, _: str = "", *, failures: int = 0) -> str:
    effects[job.key].append(effect)
    if effects[job.key].count(effect) <= failures:
        raise ConnectionError(f"{effect} has failed")
    return effect


@purchases.on(Effects)
async def tell_effects(order: AsyncEntity[Order], _: Effects) -> list[str]:
    return effects[order.key]


@purchases.on(Note)
async def note(order: AsyncEntity[Order], message: Note) -> None:
    order.log("notes", str).append(message.text)


@purchases.on(Pay)
async def pay_carelessly(order: AsyncEntity[Order], _: Pay) -> None:
    (await order.get()).status = "paid"
    await order.signal_job("poll", "paid", True)


@purchases.job("branch")
async def branch(job: AsyncJob[Order]) -> None:
    if (order := await job.get()).status == "new":
        order.status = "paying"
        await job.step("charge", partial(act, job, "charge"))
        await job.sleep("pause", DAY)
        await job.step("ship", partial(act, job, "ship"))
    else:
        job.log("notes", str).append("refused")


@purchases.job("guard")
def guard(job: Job[Order]) -> None:
    if (order := job.get()).status != "new":
        return
    order.status = "paying"
    job.step("charge", partial(act, job, "charge", failures=1))
    job.step("ship", partial(act, job, "ship"))


@purchases.job("twice")
async def twice(job: AsyncJob[Order], how: str) -> None:
    order = await job.get()
    if how == "after-a-step":
        await job.step("pack", str)
    order.count += 1
    job.set(order)
    await job.sleep("pause", DAY)
    order.count += 1
    job.set(order)


@purchases.job("payout")
async def payout(job: AsyncJob[Order]) -> None:
    order = await job.get()
    amount, order.count = order.count, 0
    await job.sleep("pause", DAY)
    await job.step("pay", partial(act, job, f"pay {amount}"))


@purchases.job("invoice")
def invoice(job: Job[Order]) -> None:
    numbers = job.map("numbers", int)
    numbers.put("last", number := (numbers.get("last") or 0) + 1)
    job.step("make", partial(act, job, f"make {number}"))
    job.sleep("pause", DAY)
    job.step("mail", partial(act, job, f"mail {number}"))


@purchases.job("bill")
async def bill(job: AsyncJob[Order]) -> None:
    while (month := (await job.get()).count) < 3:
        await job.step(f"bill-{month}", partial(act, job, f"bill {month}"))
        (await job.get()).count += 1
        job.send(purchases, job.key, Note(f"month {month}"))
        await job.sleep(f"month-{month}", DAY)
    job.send(purchases, job.key, Note("end"))


@purchases.job("ship-all")
async def ship_all(job: AsyncJob[Order]) -> None:
    for item in [*(await job.get()).items]:
        await job.step(f"ship-{item}", partial(act, job, item))
        (await job.get()).items.remove(item)
        await job.sleep(f"after-{item}", DAY)


@purchases.job("poll")
async def poll(job: AsyncJob[Order]) -> None:
    polls = 0
    while (await job.get()).status != "paid":
        act(job, "unpaid")
        await job.sleep(f"poll-{(polls := polls + 1)}", DAY)
    job.set_result(polls)


@purchases.job("progress")
async def progress(job: AsyncJob[Order]) -> None:
    """It has no steps, and continues from what it has saved."""
    while (order := await job.get()).count < 3:
        act(job, f"part {order.count}", failures=order.count == 2)
        order.count += 1
        await job.commit()


@purchases.job("refund")
async def refund(job: AsyncJob[Order]) -> None:
    try:
        await job.step("ship", partial(act, job, "ship", failures=1))
    except ConnectionError:
        await job.step("refund", partial(act, job, "refund"))
        raise


@purchases.job("refund-in-tasks")
async def refund_in_tasks(job: AsyncJob[Order]) -> None:
    """Neither the failed step nor the refund is in the job's own task."""

    async def fulfil() -> None:
        try:
            await asyncio.gather(job.step("ship", partial(act, job, "ship", failures=1)))
        except ConnectionError:
            await asyncio.gather(job.step("refund", partial(act, job, "refund")))
            raise

    await asyncio.gather(fulfil())


@purchases.job("refund-in-threads")
def refund_in_threads(job: Job[Order]) -> None:
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(job.step, "ship", partial(act, job, "ship", failures=1)).result()
        except ConnectionError:
            pool.submit(job.step, "refund", partial(act, job, "refund")).result()
            raise


@purchases.job("siblings-task")
async def sibling_tasks(job: AsyncJob[Order]) -> None:
    """The second step is called after the first has failed, and knows nothing of that."""
    one_at_a_time = asyncio.Semaphore()

    async def ship(item: str) -> None:
        async with one_at_a_time:
            # Awaiting the task takes its error, so only the shared `gather` shows that the next step is a sibling's.
            await asyncio.create_task(job.step(item, partial(act, job, item, failures=item == "tea")))

    for outcome in await asyncio.gather(ship("tea"), ship("figs"), return_exceptions=True):
        if outcome:
            raise outcome


@purchases.job("siblings-thread")
def sibling_threads(job: Job[Order]) -> None:
    has_submitted = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(has_submitted.wait)
        futures = [pool.submit(job.step, item, partial(act, job, item, failures=item == "tea")) for item in ("tea", "figs")]
        has_submitted.set()
    for future in futures:
        future.result()


@purchases.job("first-task")
async def first_task(job: AsyncJob[Order]) -> None:
    """The step that is called last finishes first."""
    has_first = asyncio.Event()

    async def quote(name: str, _: str) -> str:
        if name == "x":
            await has_first.wait()
        return name

    finished = []
    for next_quote in asyncio.as_completed([asyncio.create_task(job.step(name, partial(quote, name))) for name in "xy"]):
        finished.append(await next_quote)
        has_first.set()
    await job.step("book", partial(act, job, f"book {finished[0]}"))
    await job.sleep("pause", DAY)
    await job.step("confirm", partial(act, job, f"confirm {finished[0]}"))


@purchases.job("first-thread")
def first_thread(job: Job[Order]) -> None:
    has_first = threading.Event()

    def quote(name: str, _: str) -> str:
        if name == "x":
            has_first.wait()
        return name

    finished = []
    with ThreadPoolExecutor() as pool:
        for future in as_completed([pool.submit(job.step, name, partial(quote, name)) for name in "xy"]):
            finished.append(future.result())
            has_first.set()
    job.step("book", partial(act, job, f"book {finished[0]}"))
    job.sleep("pause", DAY)
    job.step("confirm", partial(act, job, f"confirm {finished[0]}"))


@purchases.job("unawaited")
async def unawaited(job: AsyncJob[Order], how: str) -> None:
    """Its step begins after the function has returned, and fails once."""
    order = await job.get()
    order.count += 1
    job.log("notes", str).append("done")
    if how == "sent":
        # This read sends the entry ahead of the commit.
        await job.map("rows", int).get("any")
    asyncio.create_task(job.step("mail", partial(act, job, "mail", failures=1)))


@purchases.job("give-up")
async def give_up(job: AsyncJob[Order]) -> None:
    await job.step("charge", partial(act, job, "charge"))
    (await job.get()).status = "refund-due"
    job.log("notes", str).append("refund")
    raise GiveUp("late")
