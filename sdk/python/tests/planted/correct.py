"""Only type-checked. mypy and pyright must accept all of this, with and without type arguments."""

from dataclasses import dataclass
from typing import Annotated, Any, assert_type

from fastapi import FastAPI
from funk_cluster import AsyncJob, Call, Kind, transaction
from funk_cluster.fastapi import AsyncEntity, Entity, install
from pydantic import BaseModel


@dataclass
class Cart:
    total: int = 0


@dataclass
class Clear:
    pass


class Show(BaseModel, Call[Cart | None]):
    pass


carts = Kind("cart", Cart)
stock = Kind("stock", int)
kinds = [carts, stock]
install(FastAPI(), kinds)
assert_type(carts, Kind[Cart])
assert_type(Kind("room"), Kind[Any])
assert_type(Kind("tags", list[str]), Kind[list[str]])
either = Kind[Cart | Clear]("either", Cart | Clear)
either.index("total", lambda value: [value.total] if isinstance(value, Cart) else None)
Kind("plain", dict).index("name", lambda value: [value["name"]])
Kind("annotated", Annotated[int, "cents"]).index("cents", lambda value: [value + 1])


@carts.on(Show)
async def show(cart: AsyncEntity[Cart], message: Show) -> Cart:
    assert_type(await cart.get(Cart, None), Cart | None)
    assert_type(await cart.call(carts, "bob", message), Cart | None)
    cart.send(carts, "bob", message)
    cart.send(carts, 7, Clear())
    return assert_type(await cart.get(), Cart)


@stock.on(Clear)
@carts.on(Cart)
async def without_type_arguments(entity: AsyncEntity, message: Cart | Clear) -> None:
    assert_type(await entity.get(int), int)
    assert_type(await entity.get(), Any)
    assert_type(await entity.call(carts, "bob", Clear(), str), str)
    entity.set("anything")
    entity.send(carts, "bob", "anything")
    assert_type(await show(cart=entity, message=Show()), Cart | None)
    with transaction("ann") as plain:
        assert_type(plain.get(Cart), Cart)
        assert_type(plain.get(list[str], []), list[str])
    with transaction("ann", kind=stock) as item, transaction("ann", kind=Kind("prices", dict[str, int])) as prices:
        assert_type(item.get(int, 1), int)
        assert_type(prices.get(dict[str, int]), dict[str, int])


@carts.timer("remind")
@carts.job("remind")
def remind(cart: Entity[Cart], what: str) -> None: ...


async def fetch(id: str) -> Cart | None: ...


@carts.job("ship")
async def ship(job: AsyncJob[Cart]) -> None:
    assert_type(await job.step("fetch", fetch, Cart | None), Cart | None)
    assert_type(await job.step("plain", len), int)
    assert_type(await job.step("make", lambda id: [Cart()], list[Cart]), list[Cart])
    assert_type(await job.update_once("read", lambda cart: cart.total), int)


@carts.view("id")
def view(cart: Entity[Cart], id: int) -> str:
    return assert_type(view(id=7), str)
