"""A room whose sockets each save when they close: through their own entity, or in a transaction."""

from typing import Annotated

from fastapi import FastAPI, WebSocket
from funk_cluster import Kind, transaction
from funk_cluster.fastapi import AsyncEntity, install

rooms = Kind("room")
Room = Annotated[AsyncEntity, rooms.keyed_by("name")]
app = FastAPI()
install(app, [rooms])


@app.websocket("/rooms/{name}/{how}/{user}")
async def connect(socket: WebSocket, room: Room, how: str, user: str) -> None:
    await socket.accept()
    await socket.receive()
    if how == "handler":
        room.map("left", bool).put(user, True)
    else:
        async with transaction(room.key, room.epoch, kind=rooms) as saving:
            saving.map("left", bool).put(user, True)


@app.get("/rooms/{name}")
async def count(room: Room) -> int:
    return await room.map("left", bool).length()
