"""The Python program of ../__main__.py, which says what it does. It appends its spans to the file `SHARED/spans`."""

import asyncio
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import FastAPI
from funk_cluster import AsyncJob, Kind
from funk_cluster.fastapi import AsyncEntity, install
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import ConsoleSpanExporter
from tracing import export_to  # type: ignore[import-not-found]

SHARED = Path(os.environ["SHARED"])


def line(span: ReadableSpan) -> str:
    ids = {"trace": str(span.context.trace_id), "id": str(span.context.span_id), "parent": str(span.parent and span.parent.span_id)}
    attributes = {name: str(value) for name, value in (span.attributes or {}).items()}
    return json.dumps({"name": span.name, **ids, "attributes": attributes, "is_error": not span.status.is_ok}) + "\n"


def is_first(name: str) -> bool:
    try:
        (SHARED / name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


@dataclass
class Place:
    pass


@dataclass
class Prepare:
    pass


export_to(ConsoleSpanExporter(out=(SHARED / "spans").open("a"), formatter=line))
app, carts, orders, parcels = FastAPI(), Kind("cart"), Kind("order"), Kind("parcel")
install(app, [carts, orders, parcels])


@app.post("/carts/{id}")
async def buy(cart: Annotated[AsyncEntity, carts.keyed_by("id")]) -> None:
    with trace.get_tracer("shop").start_as_current_span("buy"):
        await orders.call(cart.key, Place())


@app.post("/orders/{id}")
async def address(order: Annotated[AsyncEntity, orders.keyed_by("id")]) -> None:
    await order.signal_job("fulfil", "address", "Oslo")


@orders.on(Place)
async def place(order: AsyncEntity, _: Place) -> None:
    order.send(orders, order.key, Prepare())


@orders.on(Prepare)
async def prepare(order: AsyncEntity, _: Prepare) -> None:
    order.set_timer("start:1", after=0)


@orders.timer("start")
async def start(order: AsyncEntity) -> None:
    order.start_job("fulfil")


@orders.job("fulfil")
async def fulfil(job: AsyncJob) -> str:
    def charge(_: str) -> int:
        if is_first("declined"):
            raise ValueError("the card is declined")
        return 7

    await job.step("charge", charge, attempts=3)
    return str(await job.run("parcel", parcels, job.key, "pack", await job.wait_for("address", str)))


@parcels.job("pack")
async def pack(job: AsyncJob, address: str) -> str:
    async def label(_: str) -> str:
        if is_first("hangs"):
            await asyncio.Future()
        return f"to {address}"

    await job.step("weigh", lambda _: 2)
    return await job.step("label", label, str)


uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning")
