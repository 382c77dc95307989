"""Chat rooms with history. In this folder, run this and open http://127.0.0.1:8080:

    funk dev -- uvicorn chat:app --port {port}
"""

from pathlib import Path
from typing import Annotated

from fastapi import FastAPI
from fastapi.responses import FileResponse
from funk_cluster import Kind
from funk_cluster.fastapi import AsyncEntity, install
from pydantic import BaseModel, Field

rooms = Kind("room")
Room = Annotated[AsyncEntity, rooms.keyed_by("name")]
app = FastAPI()
install(app, [rooms])


class Post(BaseModel):
    author: str = Field(min_length=1, max_length=40)
    text: str = Field(min_length=1, max_length=2000)


@app.post("/rooms/{name}/posts", status_code=204)
async def add_post(room: Room, post: Post) -> None:
    posts = room.log("posts", Post)
    posts.append(post)
    posts.keep_last(10_000)


@app.get("/rooms/{name}/events")
async def events(room: Room) -> None:
    # Check the user here. The proxy then serves the events, also after the room's owner has died.
    room.follow("posts", last=100)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))
