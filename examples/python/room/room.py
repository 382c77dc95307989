"""Rooms with WebSockets and presence. In this folder:

    funk dev -- uvicorn room:app --port {port}
    python -m websockets 'ws://127.0.0.1:8080/rooms/lobby/socket?user=ann'      # then type {"number": 1, "text": "hello"}

A client numbers its posts. After a disconnect it reconnects with `after`, the last `id` that it got, and repeats its unseen posts.
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Annotated, Literal
from uuid import uuid4

from fastapi import FastAPI, WebSocket
from funk_cluster import Kind, LogEnded
from funk_cluster.fastapi import AsyncEntity, install
from pydantic import BaseModel, Field

# A connection whose node was killed stays present for so long.
PRESENCE_SECONDS = 15

rooms = Kind("room")
Room = Annotated[AsyncEntity, rooms.keyed_by("name")]
app = FastAPI()
install(app, [rooms])


class Post(BaseModel):
    number: int
    text: str = Field(max_length=2000)


@dataclass
class Event:
    type: Literal["joined", "post", "left"]
    user: str
    text: str = ""


def publish(room: AsyncEntity, event: Event) -> None:
    room.log("events", Event).append(event)
    room.log("events", Event).keep_last(10_000)


async def stay(room: AsyncEntity, connection: str) -> bool:
    """False if the room does not know this connection. A write would then revive a deleted room, or change the next one of its name."""
    if is_present := await room.map("present", str).get(connection) is not None:
        room.set_timer(f"leave:{connection}", after=PRESENCE_SECONDS)
    return is_present


@rooms.timer("leave")
async def leave(room: AsyncEntity, connection: str) -> None:
    if (user := await room.map("present", str).get(connection)) is not None:
        room.map("present", str).delete(connection)
        publish(room, Event("left", user))
        room.cancel_timer(f"leave:{connection}")


async def forward(socket: WebSocket, room: AsyncEntity, after: str | None) -> None:
    """Every client gets the same durable events in the same order, whichever process has appended them."""
    # Anyone may read these rooms. A private one would check its members in `recheck`.
    events = room.log("events", Event).tail(after, on_gap=lambda: socket.send_json({"type": "gap"}), recheck=lambda: True)
    try:
        async for entry in events:
            await socket.send_json({"id": entry.id, **asdict(entry.value)})
    except LogEnded:
        await socket.close(reason="the room was deleted")


@app.websocket("/rooms/{name}/socket")
async def connect(socket: WebSocket, room: Room, user: str, after: str | None = None) -> None:
    connection, numbers = uuid4().hex, room.map("numbers", int)
    await socket.accept()
    room.map("present", str).put(connection, user)
    publish(room, Event("joined", user))
    forwarding = asyncio.create_task(forward(socket, room, after))
    try:
        while not forwarding.done() and await stay(room, connection):
            await room.commit()  # The room is unlocked while this waits.
            with suppress(TimeoutError):
                # Not `receive_text`, which raises a RuntimeError if `forward` has noticed the disconnect first.
                message = await asyncio.wait_for(socket.receive(), PRESENCE_SECONDS / 3)
                if message["type"] == "websocket.disconnect":
                    break
                post = Post.model_validate_json(message["text"])
                if await stay(room, connection) and post.number > (await numbers.get(user) or 0):
                    numbers.put(user, post.number)
                    publish(room, Event("post", user, post.text))
    finally:
        forwarding.cancel()
    await leave(room, connection)  # Committed when the handler returns.


@app.get("/rooms/{name}/present")
async def present(room: Room) -> list[str]:
    return sorted({*(await room.snapshot.map("present", str).range(limit=1000)).values()})
