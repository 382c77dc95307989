"""The manual's recipe for a version that can be rolled back. The file `release` in the working directory chooses the release."""

from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Annotated, Any

from fastapi import FastAPI
from funk_cluster import AsyncEntity, AsyncJob, Kind
from funk_cluster.fastapi import install


@dataclass
class Old:
    credit: int = 0


@dataclass
class New:
    balance: int = 0


def rename(version: int, old: Any) -> Any:
    return {"balance": old["credit"]}


RELEASES: dict[str, Kind[Any]] = {
    "old": Kind("account", Old),
    "first": Kind("account", New, version=2, migrate=rename, revert=lambda new: {"credit": new["balance"]}),
    "second": Kind("account", New, version=2, migrate=rename),
}
accounts = RELEASES[Path("release").read_text()]
app = FastAPI()
install(app, [accounts])


async def add(account: AsyncEntity[Any]) -> int:
    [total] = astuple(value := await account.get())
    account.set(type(value)(total + 1))
    return int(total + 1)


@accounts.job("wait")
async def wait(job: AsyncJob[Any]) -> None:
    await job.wait_for("go")
    job.set_result(await job.update_once("add", lambda _: add(job)))


@app.post("/accounts/{key}")
async def start(account: Annotated[AsyncEntity[Any], accounts.keyed_by("key")]) -> int:
    account.start_job("wait")
    return await add(account)


@app.post("/accounts/{key}/go")
async def finish(account: Annotated[AsyncEntity[Any], accounts.keyed_by("key")]) -> object:
    assert await account.signal_job("wait", "go", True)
    await account.commit()
    return await accounts.job_result(account.key, "wait", timeout=60)
