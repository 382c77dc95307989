"""Sends mail through a provider that allows ten calls at once, and 50 in 5 s. The limit holds across all nodes. In this folder:

    python3 provider.py &
    funk dev -- uvicorn mail:app --port {port}
    curl --json '{"tenant": "ann", "text": "hello"}' '127.0.0.1:8080/mails/[1-20]'
    curl 127.0.0.1:9000/peaks
"""

import os
from typing import Annotated

import httpx2
from fastapi import FastAPI, HTTPException
from funk_cluster import AsyncJob, Kind, Limit
from funk_cluster.fastapi import AsyncEntity, install
from pydantic import BaseModel, Field

# With `per_key`, one tenant's backlog leaves room for the others.
MAIL = Limit("mail", concurrency=10, per_key=2, rate=(50, 5))


class Draft(BaseModel):
    tenant: str = Field(pattern=r"^[A-Za-z0-9]{1,64}$")
    text: str = Field(max_length=2000)


class Mail(BaseModel):
    tenant: str = ""
    text: str = ""
    receipt: str | None = None


mails = Kind("mail", Mail, strict_jobs=True)
StoredMail = Annotated[AsyncEntity[Mail], mails.keyed_by("id")]
provider = httpx2.AsyncClient(base_url=f"http://127.0.0.1:{os.environ.get('PROVIDER_PORT', '9000')}", timeout=30, trust_env=False)
app = FastAPI()
install(app, [mails])


@app.post("/mails/{id}", status_code=202)
async def submit(mail: StoredMail, draft: Draft) -> None:
    if (await mail.get()).tenant:
        raise HTTPException(409, "this mail exists already")
    mail.set(Mail(tenant=draft.tenant, text=draft.text))
    mail.start_job("deliver")


@app.get("/mails/{id}")
async def read(mail: StoredMail) -> Mail:
    return await mail.get()


@mails.job("deliver")
async def deliver(job: AsyncJob[Mail]) -> None:
    mail = await job.snapshot.get()

    async def send(id: str) -> str:
        response = await provider.post(f"/send/{mail.tenant}", content=mail.text, headers={"idempotency-key": id})
        return response.raise_for_status().text

    # While the step is queued, the job holds no task. Each retry queues again.
    receipt = await job.step("send", send, limit=MAIL.key(mail.tenant), max_backoff=60)
    (await job.get()).receipt = receipt
