"""A shop that never sells more than it has. Users, carts, stock and orders are entities that call and message each other. In this folder:

    funk dev -- uvicorn shop:app --port {port}

Then open http://127.0.0.1:8080/docs. A real shop would also check who is calling.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Literal
from uuid import uuid4

from fastapi import FastAPI, HTTPException, Query
from funk_cluster import AsyncJob, Call, FunkError, Kind
from funk_cluster.fastapi import AsyncEntity, install

PAYMENT_SECONDS = 900
Count = Annotated[int, Query(gt=0)]
Seconds = Annotated[float, Query(gt=0, le=PAYMENT_SECONDS)]


@dataclass
class User:
    address: str = ""
    shipped: list[str] = field(default_factory=list)


@dataclass
class Cart:
    items: dict[str, int] = field(default_factory=dict)


@dataclass
class Order:
    user: str
    address: str
    items: dict[str, int]
    pay_within: float
    status: Literal["reserving", "unpaid", "paid", "shipped", "cancelled"] = "reserving"


@dataclass
class Orders:
    orders: dict[str, Order]
    next: str | None


@dataclass
class AskAddress(Call[str]):
    pass


@dataclass
class Reserve(Call[bool]):
    id: str
    count: int


@dataclass
class Release:
    count: int


@dataclass
class Shipped:
    order: str


users, carts, stock = Kind("user", User), Kind("cart", Cart), Kind("stock", int)
orders = Kind("order", Order, strict_jobs=True)
by_status = orders.index("status", lambda order: [order.status])
app = FastAPI()
install(app, [users, carts, stock, orders])


@app.put("/users/{id}")
async def sign_up(user: Annotated[User, users.value("id")], address: str) -> None:
    user.address = address


@app.get("/users/{id}")
async def show_user(user: Annotated[User, users.value("id")]) -> User:
    return user


@users.on(AskAddress)
async def tell_address(user: AsyncEntity[User], _: AskAddress) -> str:
    if not (address := (await user.get()).address):
        raise FunkError(409, "sign up first")
    return address


@users.on(Shipped)
async def record_shipment(user: AsyncEntity[User], message: Shipped) -> None:
    (await user.get()).shipped.append(message.order)


@app.post("/carts/{user}/items")
async def add_item(cart: Annotated[Cart, carts.value("user")], sku: str, count: Count = 1) -> None:
    cart.items[sku] = cart.items.get(sku, 0) + count


@app.post("/carts/{user}/checkout", status_code=202)
async def check_out(cart: Annotated[AsyncEntity[Cart], carts.keyed_by("user")], pay_within: Seconds = PAYMENT_SECONDS) -> str:
    """Emptying the cart and placing the order are one commit."""
    if not (items := (await cart.get()).items):
        raise HTTPException(409, "the cart is empty")
    id, address = uuid4().hex, await cart.call(users, cart.key, AskAddress())
    cart.delete()
    cart.send(orders, id, Order(cart.key, address, items, pay_within))
    return id


@app.post("/stock/{sku}")
async def deliver(item: Annotated[AsyncEntity[int], stock.keyed_by("sku")], count: Count) -> None:
    item.set(await item.get() + count)


@app.get("/stock/{sku}")
async def show_stock(left: Annotated[int, stock.value("sku")]) -> int:
    return left


@stock.on(Reserve)
async def reserve(item: AsyncEntity[int], message: Reserve) -> bool:
    """A repeated call takes effect once for 10 minutes. The id of its step also covers a longer outage."""
    holds = item.map("holds", int)
    if await holds.get(message.id):
        return True
    if (left := await item.get() - message.count) >= 0:
        item.set(left)
        holds.put(message.id, message.count)
    return left >= 0


@stock.on(Release)
async def release(item: AsyncEntity[int], message: Release) -> None:
    item.set(await item.get() + message.count)


@orders.on(Order)
async def place(entity: AsyncEntity[Order], order: Order) -> None:
    entity.set(order)
    entity.start_job("fulfil")


@orders.job("fulfil")
async def fulfil(job: AsyncJob[Order]) -> None:
    """Reserves, waits for the payment or a timeout, and ships or releases. After a crash or a wait, it skips the steps that it has done."""
    placed, held = await job.get(), dict[str, int]()

    async def hold(sku: str, id: str) -> bool:
        return await job.call(stock, sku, Reserve(id, placed.items[sku]))

    def bill(order: Order) -> None:
        order.status = "unpaid"

    def ship(order: Order) -> None:
        order.status = "shipped"
        job.send(users, order.user, Shipped(job.key))

    def release(order: Order) -> None:
        order.status = "cancelled"
        for sku, count in held.items():
            job.send(stock, sku, Release(count))

    for line, (sku, count) in enumerate(placed.items.items()):
        if not await job.step(f"reserve-{line}", partial(hold, sku)):
            return await job.update_once("release", release)
        held[sku] = count
    await job.update_once("bill", bill)
    if await job.wait_for("payment", bool, timeout=placed.pay_within):
        return await job.update_once("ship", ship)
    return await job.update_once("release", release)


@app.get("/unpaid-orders")
async def list_unpaid(cursor: str | None = None, limit: Annotated[int, Query(gt=0, le=1000)] = 50) -> Orders:
    page = await by_status.find(equal="unpaid", limit=limit, cursor=cursor, states=Order)
    return Orders({found.key: found.value for found in page.entries}, page.next)


@app.get("/orders/{id}")
async def show_order(entity: Annotated[AsyncEntity[Order], orders.keyed_by("id")]) -> Order:
    if not (order := await entity.get(default=None)):
        raise HTTPException(404)
    return order


@app.post("/orders/{id}/payment")
async def pay(entity: Annotated[AsyncEntity[Order], orders.keyed_by("id")]) -> None:
    if (order := await show_order(entity)).status != "unpaid":
        raise HTTPException(409, f"the order is {order.status}")
    if not await entity.signal_job("fulfil", "payment", True):
        raise HTTPException(409, "the time to pay has passed")
    order.status = "paid"
