# The linters' environment has neither FastAPI nor the SDK.
# mypy: allow-untyped-decorators
"""The program beside each member: lists of numbers, and accounts that pay each other by messages."""

import os
from dataclasses import dataclass, field
from typing import Annotated

from fastapi import FastAPI
from funk_cluster import Kind
from funk_cluster.fastapi import AsyncEntity, install


@dataclass
class Numbers:
    numbers: list[int] = field(default_factory=list)


@dataclass
class Account:
    balance: int = 0
    # The numbers of its transfers, which show the one that makes a sum wrong.
    sent: list[int] = field(default_factory=list)
    received: list[int] = field(default_factory=list)


@dataclass
class Credit:
    number: int
    amount: int


lists, accounts, blobs = Kind("list", Numbers), Kind("account", Account), Kind("blob", bytes)
app = FastAPI()
install(app, [lists, accounts, blobs])


@app.post("/lists/{name}")
async def append(stored: Annotated[Numbers, lists.value("name")], number: int) -> None:
    stored.numbers.append(number)


@app.get("/lists/{name}")
async def read(stored: Annotated[Numbers, lists.value("name")]) -> list[int]:
    return stored.numbers


@app.post("/accounts/{name}")
async def transfer(entity: Annotated[AsyncEntity[Account], accounts.keyed_by("name")], number: int, to: str, amount: int) -> None:
    account = await entity.get()
    account.balance -= amount
    account.sent.append(number)
    entity.send(accounts, to, Credit(number, amount))


@accounts.on(Credit)
async def credit(entity: AsyncEntity[Account], message: Credit) -> None:
    account = await entity.get()
    account.balance += message.amount
    account.received.append(message.number)


@app.get("/accounts/{name}")
async def show(account: Annotated[Account, accounts.value("name")]) -> Account:
    return account


@app.post("/blobs/{name}")
async def fill(blob: Annotated[AsyncEntity[bytes], blobs.keyed_by("name")], size: int) -> None:
    """Stores bytes that do not compress."""
    blob.set(os.urandom(size))
