"""An agent whose streamed answer continues after its node is killed. In this folder:

    funk dev -- uvicorn agent:app --port {port}
    curl --json '{"text": "why is the sky blue"}' 127.0.0.1:8080/chats/ann
    curl -N 127.0.0.1:8080/chats/ann/events
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Annotated

from fastapi import FastAPI, HTTPException
from funk_cluster import Kind
from funk_cluster.fastapi import AsyncEntity, install
from pydantic import BaseModel, Field


class Question(BaseModel):
    text: str = Field(max_length=2000)


@dataclass
class Turn:
    question: str = ""
    answer: list[str] = field(default_factory=list)


chats = Kind("chat", Turn, strict_jobs=True)
Chat = Annotated[AsyncEntity[Turn], chats.keyed_by("name")]
app = FastAPI()
install(app, [chats])


async def fake_model(turn: Turn) -> AsyncIterator[str]:
    """Continues a partial answer, as a real model does when its prompt ends with one."""
    for word in f"You asked: {turn.question}".split()[len(turn.answer) :]:
        await asyncio.sleep(0.1)
        yield word


@app.post("/chats/{name}", status_code=202)
async def ask(chat: Chat, question: Question) -> None:
    if await chat.has_job("answer"):
        raise HTTPException(409, "wait for the end of the last answer")
    chat.set(Turn(question.text))
    chat.start_job("answer")


@chats.job("answer")
async def answer(chat: AsyncEntity[Turn]) -> None:
    """After a crash this runs again on the next owner, and finds the words that were committed."""
    events = chat.log("events", dict)
    async for word in fake_model(await chat.snapshot.get()):
        (await chat.get()).answer.append(word)
        events.append({"word": word})
        await chat.commit()  # Progress and event together. The key is unlocked while the model works.
    events.append({"done": True})  # Committed with the end of the job.


@app.get("/chats/{name}/events")
async def events(chat: Chat) -> None:
    chat.follow("events")
