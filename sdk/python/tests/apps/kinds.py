"""Kinds whose handlers are the same under each framework. The tests import them too, to send and to call."""

import asyncio
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import families
import forks
import limited
import payments
import processes
import replays
import tries
from funk_cluster import AsyncEntity, ChangePage, Entity, FunkError, Kind, message
from funk_cluster._tasks import Shutdown
from opentelemetry import trace


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


@dataclass
class Reserve:
    cart: str


@dataclass
class Reserved:
    sku: str


@message("sold-out", version=2, migrate=lambda _, data: {"sku": data["name"]})
@dataclass
class SoldOut:
    sku: str


@dataclass
class Relay:
    keys: list[str]


@dataclass
class Bounce:
    pass


@dataclass
class Ping:
    pass


@dataclass
class Note:
    text: str


def from_v1(_version: int, data: Any) -> Any:
    return {"items": data["goods"]}


carts = Kind("cart", Cart, version=2, migrate=from_v1)
stock = Kind("stock", int)
notes = Kind("note")
unregistered = Kind("unregistered")
lists = Kind("list", Cart, version=2, migrate=from_v1)
failed_pages: list[object] = []
KINDS = [carts, stock, notes, lists, *families.KINDS, *forks.KINDS, *limited.KINDS, *payments.KINDS, *processes.KINDS, *replays.KINDS, *tries.KINDS]


@unregistered.on(Note)
@notes.on(Note)
async def note(entity: AsyncEntity, note: Note) -> None:
    """Records what happens outside a transaction."""
    entity.log("notes", str).append(note.text)


@lists.on_changes("notes", state=False)
def note_changes(page: ChangePage[Cart]) -> None:
    if not failed_pages:
        failed_pages.append(page)
        raise RuntimeError("deliberate")
    for change in page.changes:
        text = str(change.value)
        if change.type == "row":
            text = f"{change.collection} {change.item} {change.read(int, version=2, migrate=from_v1)}"
        elif change.type == "entry":
            text = f"{change.collection} {change.index} {change.read(bytes)!r}"
        notes.call_sync(change.key, Note(f"{change.type} {text}"), idempotency_key=change.position)


@stock.on(Reserve)
def reserve(item: Entity, request: Reserve) -> Reserved | SoldOut:
    left = item.get(int, 1)
    item.set(max(left - 1, 0))
    reply = Reserved(item.key) if left else SoldOut(item.key)
    if not request.cart:
        raise FunkError(422, "name a cart")
    item.send(carts, request.cart, reply)
    return reply


@stock.on(Relay)
async def relay(item: AsyncEntity, relay: Relay) -> list[str]:
    return [item.key, *(await item.call(stock, relay.keys[0], Relay(relay.keys[1:]), list[str]) if relay.keys else ())]


@stock.on(Bounce)
def bounce(item: Entity, _: Bounce) -> None:
    stock.call_sync(item.key, Relay([]))


@stock.on(Ping)
async def ping(item: AsyncEntity, _: Ping) -> list[SoldOut]:
    item.log("notes", str).append(item.traceparent or "")
    return [SoldOut(item.key)]


@carts.on(Reserved)
async def reserved(cart: AsyncEntity, message: Reserved) -> None:
    (await cart.get(Cart)).items.append(message.sku)
    cart.log("notes", str).append("reserved")


@carts.on(SoldOut)
async def sold_out(cart: AsyncEntity, message: SoldOut) -> None:
    cart.log("notes", str).append(f"{message.sku} is sold out")


@carts.timer("remind")
def remind(cart: Entity, what: str) -> None:
    cart.log("notes", str).append(f"{trace.get_current_span().get_span_context().trace_id:x}")
    cart.after_commit(lambda: notes.call_sync(cart.key, Note(f"reminded of {what}")))


@carts.job("task")
async def task(cart: AsyncEntity) -> None:
    await notes.call(cart.key, Note(f"started in {os.getpid()}"))
    try:
        await asyncio.Future()
    finally:
        await notes.call(cart.key, Note("stopped"))


@carts.job("idle")
async def idle(cart: AsyncEntity) -> None:
    # Without a key of its own, the call would take effect once in all attempts.
    await notes.call(cart.key, Note(f"started in {os.getpid()}"), idempotency_key=str(os.getpid()))
    await asyncio.Future()


@carts.job("moving")
async def moving(cart: AsyncEntity) -> None:
    cart.log("notes", str).append("started")
    await cart.commit()
    try:
        await asyncio.Future()
    finally:
        # Its proxy may be gone.
        Path(f"{os.environ['FUNK_STATE_URL_FILE']}.stopped").write_text("shut down" if Shutdown.has_begun else "moved")


@carts.job("thread")
def thread(cart: Entity) -> None:
    notes.call_sync(cart.key, Note(f"started in {os.getpid()}"))
    cart.cancelled.wait()
    try:
        cart.commit()
    except FunkError:
        notes.call_sync(cart.key, Note("stopped"))


def act(cart: Entity, action: str) -> list[str]:
    """The route `/carts/KEY/ACTION`."""
    items = cart.get(Cart).items
    items.append(action)
    if action.startswith("remind"):
        cart.set_timer("remind:figs", after=3600 if action == "remind-later" else 0)
    elif action.startswith("announce"):
        cart.after_commit(lambda: notes.call_sync(cart.key, Note(action)))
    elif action == "wait":
        cart.log("notes", str).wait(timeout=0)
    elif action == "send-astray":
        cart.send(unregistered, cart.key, Note(""))
    if action == "announce-too-much":
        cart.log("large", bytes).append(bytes(500_000))
        cart.map("large", bytes).put("a", bytes(500_000))
        cart.map("large", bytes).put("b", bytes(500_000))
    return items
