"""Sends each line of a document as a letter. Each line is a child of one run. In this folder:

    python3 provider.py &
    funk dev -- uvicorn letters:app --port {port}
    run=$(seq 1000 | curl --data-binary @- 127.0.0.1:8080/documents/1)
    curl 127.0.0.1:8080/documents/1/$run

If the run is cancelled or its document is deleted, the letters that are still being sent are recalled.
"""

import asyncio
import os
from typing import Annotated, Any

import httpx2
from fastapi import Body, FastAPI, HTTPException
from fastapi.responses import PlainTextResponse
from funk_cluster import AsyncJob, JobFailed, Kind, Limit
from funk_cluster.fastapi import AsyncEntity, install

PROVIDER = Limit("provider", concurrency=10)

app, documents, letters = FastAPI(), Kind("document"), Kind("letter")
install(app, [documents, letters])
provider = httpx2.AsyncClient(base_url=f"http://127.0.0.1:{os.environ.get('PROVIDER_PORT', '9000')}", timeout=30, trust_env=False)


@documents.job("send-all")
async def send_all(job: AsyncJob, text: str) -> list[str]:
    children = [job.run(str(number), letters, f"{job.key}-{number}", "send", line) for number, line in enumerate(text.splitlines())]
    return list(await asyncio.gather(*children))


@letters.job("send")
async def send(job: AsyncJob, line: str) -> str:
    receipt: str = await job.step("send", lambda id: call("letters", id, line), limit=PROVIDER)
    return receipt


@letters.on_job_failed
async def recall(job: AsyncJob, _reason: str) -> None:
    if id := await job.begun("send"):
        await job.step("recall", lambda _: call("recalls", id, ""))


async def call(queue: str, id: str, text: str) -> str:
    """Calls the provider, with `id` as the idempotency key. Returns the receipt."""
    response = await provider.post(f"/send/{queue}", content=text, headers={"idempotency-key": id})
    return response.raise_for_status().text


@app.post("/documents/{id}", response_class=PlainTextResponse)
async def start(id: str, text: Annotated[str, Body()]) -> str:
    return await documents.start(id, "send-all", text)


@app.get("/documents/{id}/{run}")
async def receipts(id: str, run: str) -> Any:
    try:
        return await documents.run_result(id, run)
    except (JobFailed, TimeoutError) as error:
        raise HTTPException(504 if isinstance(error, TimeoutError) else 500, str(error)) from error


@app.delete("/documents/{id}")
async def delete(document: Annotated[AsyncEntity, documents.keyed_by("id")]) -> None:
    document.delete()
