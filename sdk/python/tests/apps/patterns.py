"""The manual's patterns for payments and for awaiting a job, and a job with versions. `.ci/tool site.excerpts` compares the pages with this file."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated
from urllib.parse import quote, unquote

from fastapi import APIRouter, Header
from funk_cluster import AsyncEntity, AsyncJob, Job, Kind, UnreadSignal


@dataclass
class Sale:
    payments: list[str] = field(default_factory=list)


@dataclass
class Paid:
    id: str


sales = Kind("sale", Sale, strict_jobs=True)
chats = Kind("chat", strict_jobs=True)
KINDS = [sales, chats]
router = APIRouter()


def refund(sale: AsyncEntity[Sale], payment: str) -> None:
    sale.start_job("refund:" + quote(payment, safe=""))


@sales.on(Paid)
async def paid(sale: AsyncEntity[Sale], payment: Paid) -> None:
    payments = (await sale.get()).payments
    if payment.id in payments:  # A second delivery of the webhook.
        return
    payments.append(payment.id)
    if not await sale.signal_job("checkout", "paid", payment.id):
        refund(sale, payment.id)


@sales.on_unread
async def unread(sale: AsyncEntity[Sale], signal: UnreadSignal) -> None:
    if signal.name == "paid":  # Accepted, but the job has ended without it.
        refund(sale, signal.value)


@sales.job("checkout")
async def checkout(job: AsyncJob[Sale]) -> None:
    if winner := await job.race("outcome", signals=["paid"], timeout=3600):
        await job.step("deliver", lambda _: job.log("notes", str).append(f"sold {winner.value}"))
    else:
        await job.step("expire", lambda _: job.log("notes", str).append("timed out"))
        await job.sleep("release", 3600)


@sales.job("refund")
async def pay_back(job: AsyncJob[Sale], payment: str) -> None:
    await job.step("refund", lambda _: job.log("notes", str).append(f"refunded {unquote(payment)}"))


@dataclass
class Ask:
    pass


@chats.on(Ask)
async def start_answer(chat: AsyncEntity, _: Ask) -> None:
    chat.start_job("answer")


@router.post("/ask")
async def ask(chat: str, idempotency_key: Annotated[str, Header()]) -> str | None:  # The route has no key.
    await chats.call(chat, Ask(), idempotency_key=idempotency_key)
    return await chats.job_result(chat, "answer", str, timeout=60)  # type: ignore[no-any-return]


@chats.job("answer")
async def answer(job: AsyncJob) -> None:
    await job.step("ask", lambda _: job.log("notes", str).append("asked"))
    job.set_result(await job.wait_for("model"))


# A test writes this file to roll out the next release.
VERSION = int(Path("version").read_text()) if Path("version").exists() else 1


@chats.job("quote", version=VERSION)
def make_quote(job: Job) -> None:
    """Version 2 has cents in place of euros."""
    price = job.step("price", lambda _: 3 if VERSION == 1 else 300, migrate=lambda _, euros: 100 * euros)
    job.step("offer", lambda _: job.log("notes", str).append("offered"))
    job.wait_for("accept")
    job.set_result([job.version, price, job.result("price", migrate=lambda _, euros: 100 * euros)])
