"""Only type-checked. mypy and pyright must each report every line with an `ignore`, and no other: both fail on an unused one."""

from dataclasses import dataclass
from typing import Annotated, Any

from funk_cluster import AsyncJob, Call, Job, Kind, Rejection, asgi, transaction, wsgi
from funk_cluster.fastapi import AsyncEntity, Entity


@dataclass
class Cart:
    total: int = 0


@dataclass
class Add(Call[int]):
    cents: int


@dataclass
class Clear:
    pass


carts = Kind("cart", Cart)

carts.index("misspelt", lambda cart: [cart.totl])  # type: ignore[attr-defined]
carts.index("no-list", lambda cart: cart.total)  # type: ignore[arg-type, return-value]
carts.index("no-term", lambda cart: [cart])  # type: ignore[list-item]
carts.keyed_by("id", state="inlined")  # type: ignore[arg-type]


async def values(cart: Annotated[AsyncEntity[Cart], carts.keyed_by("id")], request: dict[str, Any]) -> None:
    print((await cart.get()).totl)  # type: ignore[attr-defined]
    print((await cart.snapshot.get()).totl)  # type: ignore[attr-defined]
    print((await cart.get(default=None)).total)  # type: ignore[union-attr]
    await cart.get(int)  # type: ignore[call-overload]
    await cart.get(default=0)  # type: ignore[call-overload]
    cart.set("text")  # type: ignore[arg-type]
    cart.map("prices", int).put("fig", "text")  # type: ignore[arg-type]
    asgi.entity(request, carts, "ann").set(1)  # type: ignore[arg-type]
    wsgi.entity(request, carts, "ann").set(1)  # type: ignore[arg-type]
    with transaction("ann", kind=carts) as outside:
        print(outside.get().totl)  # type: ignore[attr-defined]


def messages(cart: Entity[Cart]) -> None:
    cart.send(carts, "bob", "text")  # type: ignore[call-overload]
    cart.send(carts, "bob", {"cents": 1})  # type: ignore[call-overload]


async def replies(cart: AsyncEntity[Cart], in_thread: Entity[Cart], texts: list[str]) -> None:
    texts.append(await carts.call("ann", Add(1)))  # type: ignore[arg-type]
    texts.append(await carts.call("ann", Clear(), int))  # type: ignore[arg-type]
    texts.append(await cart.call(carts, "ann", Add(1)))  # type: ignore[arg-type]
    texts.append(carts.call_sync("ann", Add(1)))  # type: ignore[arg-type]
    texts.append(in_thread.call(carts, "ann", Add(1)))  # type: ignore[arg-type]


@carts.on(Add)  # type: ignore[arg-type]
async def wrong_reply(cart: AsyncEntity[Cart], message: Add) -> str:
    return ""


@carts.on(Add)  # type: ignore[arg-type]
def no_reply(cart: Entity[Cart], message: Add) -> None: ...


@carts.on(Clear)  # type: ignore[arg-type]
async def wrong_message(cart: AsyncEntity[Cart], message: Add) -> None: ...


@carts.on(Clear)  # type: ignore[arg-type]
async def wrong_kind(cart: AsyncEntity[int], message: Clear) -> None: ...


@carts.on(Clear)  # type: ignore[type-var]
def not_async(cart: AsyncEntity[Cart], message: Clear) -> None: ...


@carts.on_rejected(Clear)  # type: ignore[arg-type]
async def wrong_rejection(cart: AsyncEntity[Cart], message: Add, rejection: Rejection) -> None: ...


@carts.timer("remind")  # type: ignore[arg-type]
async def timer_with_steps(cart: AsyncJob[Cart]) -> None: ...


@carts.job("ship")  # type: ignore[arg-type]
def job_of_wrong_kind(job: Job[int]) -> None: ...


@carts.on_job_failed  # type: ignore[arg-type]
async def failure_of_wrong_kind(job: AsyncJob[int], reason: str) -> None: ...


@carts.view("id")  # type: ignore[arg-type, type-var]
def view_of_wrong_kind(cart: Entity[int], id: str) -> None: ...


async def charge(id: str) -> int:
    return 1


async def steps(job: AsyncJob[Cart], in_thread: Job[Cart], numbers: list[int]) -> None:
    await job.update_once("misspelt", lambda cart: cart.totl)  # type: ignore[attr-defined]
    in_thread.update_once("misspelt", lambda cart: cart.totl)  # type: ignore[attr-defined]
    (await job.step("wrong-use", charge)).upper()  # type: ignore[attr-defined]
    numbers.append(await job.step("wrong-model", charge, Cart))  # type: ignore[arg-type]
    numbers.append(in_thread.step("wrong-model", len, Cart))  # type: ignore[arg-type]
    numbers.append(await job.wait_for("may-time-out", int))  # type: ignore[arg-type]
