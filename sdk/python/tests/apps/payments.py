"""Bills that call and message wallets, for the tests of repeated calls and of rejections."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from funk_cluster import AsyncEntity, AsyncJob, Call, Entity, FunkError, Kind, Rejection


@dataclass
class Pay(Call[int]):
    cents: int
    tags: set[str] = field(default_factory=set)


@dataclass
class Fail(Call[int]):
    """Fails only the first time, so that a retry shows."""

    how: str
    status: int


@dataclass
class Settle:
    pass


class Reverse(bytes, Call[bytes]):
    pass


wallets = Kind("wallet", int)
bills = Kind("bill")
tills = Kind("till", int, key=int)
KINDS = [wallets, bills, tills]
runs: Counter[tuple[str, str]] = Counter()


def deposit(wallet: Entity[int]) -> list[int]:
    wallet.set(wallet.get() + 1)
    return [wallet.get()]


@tills.on(Pay)
@wallets.on(Pay)
async def pay(wallet: AsyncEntity[int], message: Pay) -> int:
    wallet.set(paid := await wallet.get() + message.cents)
    wallet.log("notes", str).append(f"paid {paid}")
    return paid


@wallets.on(Reverse)
async def reverse(wallet: AsyncEntity[int], message: Reverse) -> bytes:
    wallet.log("notes", str).append(message.hex())
    return message[::-1]


def error_of(framework: str, status: int) -> Exception:
    """Each server imports only its own framework."""
    if framework in ("fastapi", "detail"):
        from fastapi import HTTPException

        return HTTPException(status, {"need": 5} if framework == "detail" else "declined")
    if framework == "flask":
        from werkzeug.exceptions import default_exceptions

        return default_exceptions[status]("declined")
    if framework == "django":
        from django.http import Http404

        return Http404("declined")  # type: ignore[no-any-return]
    return FunkError(status, "declined")


@wallets.on(Fail)
def fail(wallet: Entity[int], message: Fail) -> int:
    runs["wallet", wallet.key] += 1
    wallet.log("notes", str).append(f"run {runs['wallet', wallet.key]}")
    if runs["wallet", wallet.key] > 1:
        return 0
    if message.how == "reply":
        return "text"  # type: ignore[return-value]
    if message.how == "sdk":
        wallet.snapshot.log("notes", str).clear()
    if message.how == "key":
        wallet.send(tills, "07", Pay(1))
    if message.how == "callee":
        wallet.call(wallets, f"{wallet.key}/callee", Fail("own", message.status))
    raise error_of(message.how, message.status)


@bills.on_rejected(Fail)
async def rejected(bill: AsyncEntity, message: Fail, rejection: Rejection) -> None:
    bill.log("notes", str).append(repr((message, rejection)))


@bills.on(Settle)
@bills.timer("settle")
async def pay_twice_and_fail_once(bill: AsyncEntity, how: object = None) -> None:
    replies = [await bill.call(wallets, bill.key, Pay(10))]
    if how == "pool":
        replies.append(await asyncio.get_running_loop().run_in_executor(None, lambda: wallets.call_sync(bill.key, Pay(10))))
    else:
        replies.append(await wallets.call(bill.key, Pay(10)))
    runs["bill", bill.key] += 1
    if runs["bill", bill.key] == 1:
        raise error_of("fastapi", 503)
    bill.log("notes", str).append(str(replies))


@bills.job("settle")
async def in_a_step(bill: AsyncJob, how: str) -> None:
    await bill.step("pay", lambda _: pay_twice_and_fail_once(bill, how))


@bills.timer("straggle")
async def straggle(bill: AsyncEntity) -> None:
    """The first attempt fails, and leaves a task that calls during the second."""

    async def pay_late() -> int:
        await has_rerun.wait()
        return await wallets.call(bill.key, Pay(10))

    if bill.attempt == 1:
        stragglers.append(asyncio.create_task(pay_late()))
        raise FunkError(503, "deliberate")
    has_rerun.set()
    await asyncio.gather(*stragglers, return_exceptions=True)
    bill.log("notes", str).append(str(await pay_late()))


has_rerun = asyncio.Event()
stragglers: list[asyncio.Task[int]] = []
