"""The program of the tests that restart their nodes."""

from typing import Annotated

from fastapi import FastAPI
from funk_cluster.fastapi import AsyncEntity, install
from patterns import KINDS, Paid, chats, router, sales

app = FastAPI()
app.include_router(router)
install(app, KINDS)
Chat = Annotated[AsyncEntity, chats.keyed_by("key")]
Sale = Annotated[AsyncEntity, sales.keyed_by("key")]


@app.post("/chats/{key}/{job}")
async def start_or_signal(chat: Chat, job: str, signal: str | None = None) -> None:
    if signal:
        assert await chat.signal_job(job, signal, "hello")
    else:
        chat.start_job(job, attempts=1)


@app.get("/chats/{key}")
async def notes_of_chat(chat: Chat) -> list[str]:
    return [entry.value for entry in await chat.log("notes", str).read()]


@app.get("/results")
async def result(chat: str, job: str) -> object:
    return await chats.job_result(chat, job, timeout=60)


@app.post("/sales/{key}")
async def check_out(sale: Sale) -> None:
    sale.start_job("checkout")


@app.get("/sales/{key}")
async def notes_of_sale(sale: Sale) -> list[str]:
    return await notes_of_chat(sale)


@app.post("/webhook")
async def webhook(sale: str, payment: str) -> None:
    await sales.call(sale, Paid(payment))
