"""A shop that never sells more than it has. Users, carts, stock and orders are entities that send each other messages. In this folder:

    funk dev --config funk.toml -- uvicorn shop:app --port {port}

Then open http://127.0.0.1:8080/docs. A real shop would also check who is calling.
"""

from dataclasses import dataclass, field
from typing import Annotated, Literal
from uuid import uuid4

from fastapi import FastAPI, HTTPException, Query
from funk_cluster import FunkError, Kind
from funk_cluster.fastapi import AsyncEntity, install

PAYMENT_SECONDS = 900
Count = Annotated[int, Query(gt=0)]


@dataclass
class User:
    address: str = ""
    paid: list[str] = field(default_factory=list)


@dataclass
class Cart:
    items: dict[str, int] = field(default_factory=dict)


@dataclass
class Order:
    user: str
    address: str
    items: dict[str, int]
    reserved: list[str] = field(default_factory=list)
    status: Literal["reserving", "unpaid", "paid", "cancelled"] = "reserving"


@dataclass
class AskAddress:
    pass


@dataclass
class Reserve:
    order: str
    count: int


@dataclass
class Release:
    count: int


@dataclass
class Reserved:
    sku: str


@dataclass
class SoldOut:
    sku: str


@dataclass
class Paid:
    order: str


users, carts, stock, orders = Kind("user", User), Kind("cart", Cart), Kind("stock", int), Kind("order", Order)
app = FastAPI()
install(app, [users, carts, stock, orders])


@app.put("/users/{id}")
async def sign_up(user: Annotated[User, users.value("id")], address: str) -> None:
    user.address = address


@app.get("/users/{id}")
async def show_user(user: Annotated[User, users.value("id")]) -> User:
    return user


@users.on(AskAddress)
async def tell_address(user: AsyncEntity, _: AskAddress) -> str:
    if not (address := (await user.get(User)).address):
        raise FunkError(409, "sign up first")
    return address


@users.on(Paid)
async def record_payment(user: AsyncEntity, message: Paid) -> None:
    (await user.get(User)).paid.append(message.order)


@app.post("/carts/{user}/items")
async def add_item(cart: Annotated[Cart, carts.value("user")], sku: str, count: Count = 1) -> None:
    cart.items[sku] = cart.items.get(sku, 0) + count


@app.post("/carts/{user}/checkout", status_code=202)
async def check_out(cart: Annotated[AsyncEntity, carts.keyed_by("user")]) -> str:
    """Emptying the cart and placing the order are one commit."""
    if not (items := (await cart.get(Cart)).items):
        raise HTTPException(409, "the cart is empty")
    id, address = uuid4().hex, await cart.call(users, cart.key, AskAddress(), str)
    cart.delete()
    cart.send(orders, id, Order(cart.key, address, items))
    return id


@app.post("/stock/{sku}")
async def deliver(item: Annotated[AsyncEntity, stock.keyed_by("sku")], count: Count) -> None:
    item.set(await item.get(int) + count)


@app.get("/stock/{sku}")
async def show_stock(left: Annotated[int, stock.value("sku")]) -> int:
    return left


@stock.on(Reserve)
async def reserve(item: AsyncEntity, message: Reserve) -> None:
    if (left := await item.get(int) - message.count) >= 0:
        item.set(left)
    item.send(orders, message.order, Reserved(item.key) if left >= 0 else SoldOut(item.key))


@stock.on(Release)
async def release(item: AsyncEntity, message: Release) -> None:
    item.set(await item.get(int) + message.count)


@orders.on(Order)
async def place(entity: AsyncEntity, order: Order) -> None:
    entity.set(order)
    entity.set_timer("unpaid", after=PAYMENT_SECONDS)
    for sku, count in order.items.items():
        entity.send(stock, sku, Reserve(entity.key, count))


@orders.on(Reserved)
async def reserved(entity: AsyncEntity, message: Reserved) -> None:
    order = await entity.get(Order)
    order.reserved.append(message.sku)
    if order.status == "cancelled":
        await cancel(entity)
    elif len(order.reserved) == len(order.items):
        order.status = "unpaid"


@orders.on(SoldOut)
async def sold_out(entity: AsyncEntity, _: SoldOut) -> None:
    await cancel(entity)


@orders.timer("unpaid")
async def cancel(entity: AsyncEntity) -> None:
    order = await entity.get(Order)
    for sku in order.reserved:
        entity.send(stock, sku, Release(order.items[sku]))
    order.reserved, order.status = [], "cancelled"
    entity.cancel_timer("unpaid")


@app.get("/orders/{id}")
async def show_order(entity: Annotated[AsyncEntity, orders.keyed_by("id")]) -> Order:
    if not (order := await entity.get(Order, None)):
        raise HTTPException(404)
    return order


@app.post("/orders/{id}/payment")
async def pay(entity: Annotated[AsyncEntity, orders.keyed_by("id")]) -> None:
    if (order := await show_order(entity)).status != "unpaid":
        raise HTTPException(409, f"the order is {order.status}")
    order.status = "paid"
    entity.cancel_timer("unpaid")
    entity.send(users, order.user, Paid(entity.key))
