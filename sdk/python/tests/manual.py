"""The examples of the manual, with what mypy needs to check them. `.ci/tool site.excerpts` compares them with the pages."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Protocol

import httpx2 as httpx
from fastapi import Depends, FastAPI, Request, WebSocket
from funk_cluster import AsyncJob, Call, ChangePage, FunkError, Kind, Limit, Rejection, Step
from funk_cluster.fastapi import AsyncEntity
from funk_cluster.langgraph import FunkSaver
from langchain_core.messages import HumanMessage
from langgraph.graph import MessagesState, StateGraph

Hold = int
Paid = bool
Article = str
SignedIn = Annotated[str, Depends(lambda: "ann")]


@dataclass
class Order:
    status: str = "unpaid"


@dataclass
class Account:
    cents: int


@dataclass
class Post:
    user: str
    text: str


class Warehouse(Protocol):
    async def reserve(self, id: str) -> Hold: ...
    async def ship(self, id: str, hold: Hold) -> None: ...
    async def release(self, id: str, hold: Hold) -> None: ...
    async def undo(self, id: str, reservation: str) -> None: ...


class SearchIndex(Protocol):
    def put(self, key: str, article: Article) -> None: ...
    def remove(self, key: str) -> None: ...
    def clear(self) -> None: ...


app = FastAPI()
orders = Kind("order", Order)
stock = Kind("stock", int)
rooms = Kind("room")
accounts = Kind("account", Account, version=2, migrate=lambda version, old: {"cents": old["balance"]})
accounts = Kind(
    "account", Account, version=2,
    migrate=lambda version, old: {"cents": old["balance"]},
    revert=lambda new: {"balance": new["cents"]},
)
by_status = orders.index("status", lambda order: [order.status])
Room = Annotated[AsyncEntity, rooms.keyed_by("name")]


@dataclass
class Reserve(Call[int]):
    count: int


@stock.on(Reserve)
async def reserve(item: AsyncEntity[int], message: Reserve) -> int:
    if (left := await item.get() - message.count) < 0:
        raise FunkError(409, "sold out")
    item.set(left)
    return left


@app.post("/stock/{product}")
async def restock(item: Annotated[AsyncEntity[int], stock.keyed_by("product")], count: int) -> int:
    total = await item.get() + count
    item.set(total)
    return total


@orders.timer("unpaid")
async def expire(order: AsyncEntity[Order]) -> None:
    order.delete()


@orders.on_rejected(Reserve)
async def sold_out(order: AsyncEntity[Order], message: Reserve, rejection: Rejection) -> None:
    (await order.get()).status = "sold out"


@app.post("/rooms/{name}/posts")
async def say(room: Room, post: Post) -> None:
    room.log("posts", Post).append(post)


@app.get("/rooms/{name}/events")
async def events(room: Room) -> None:
    room.follow("posts", last=50)


@app.websocket("/rooms/{name}/socket")
async def connect(socket: WebSocket, room: Room, user: SignedIn) -> None:
    await socket.accept()
    async for text in socket.iter_text():
        if not await room.map("members", bool).get(user):
            return await socket.close()
        room.log("posts", Post).append(Post(user, text))
        await room.commit()


async def forward(socket: WebSocket, room: Room, user: str, after: str | None) -> None:
    members = room.snapshot.map("members", bool)
    async for entry in room.log("posts", str).tail(after, recheck=lambda: members.get(user)):
        await socket.send_json([entry.id, entry.value])


def messages(order: AsyncEntity[Order]) -> None:
    order.send(stock, "tea", Reserve(2))
    order.set_timer("unpaid", after=900)


async def calls(order: AsyncEntity[Order]) -> int:
    left = await order.call(stock, "tea", Reserve(2))
    return left


async def queries() -> object:
    unpaid = await by_status.find(equal="unpaid", limit=50)
    european = await rooms.keys(prefix="eu-")
    return unpaid, european


async def steps(warehouse: Warehouse, order: AsyncEntity[Order]) -> None:
    @orders.job("fulfil")
    async def fulfil(job: AsyncJob[Order]) -> None:
        hold = await job.step("reserve", warehouse.reserve, Hold)
        if await job.wait_for("payment", Paid, timeout=3600) is not None:
            await job.step("ship", lambda id: warehouse.ship(id, hold))
        else:
            await job.step("release", lambda id: warehouse.release(id, hold))

    order.start_job("fulfil")


async def step_options(job: AsyncJob[Order], warehouse: Warehouse) -> None:
    def retry(error: Exception, try_number: int) -> bool | float:
        if not isinstance(error, httpx.HTTPStatusError):
            return True
        if error.response.status_code == 429:
            delay = error.response.headers.get("retry-after", "")
            return int(delay) if delay.isdecimal() else True
        return error.response.is_server_error

    await job.step("reserve", warehouse.reserve, Hold, timeout=10, attempts=5, retry=retry)

    await job.race("outcome", signals=["cancel"], steps={"hold": Step(warehouse.reserve, Hold, timeout=10, retry=retry)})


def versions(price_in_cents: Callable[[str], int], check_fraud: Callable[[str, int], None]) -> None:
    @orders.job("quote", version=2)
    async def quote(job: AsyncJob[Order]) -> None:
        cents = await job.step("price", price_in_cents, int, migrate=lambda version, euros: 100 * euros)
        if job.version >= 2:
            await job.step("check", lambda id: check_fraud(id, cents))


async def payout(job: AsyncJob[Account], pay: Callable[[str, int], None]) -> None:
    account = await job.get()
    cents, account.cents = account.cents, 0
    await job.sleep("notice", 3600)
    await job.step("pay", lambda id: pay(id, cents))


def compensation(warehouse: Warehouse) -> None:
    @orders.on_job_failed
    async def undo(job: AsyncJob[Order], reason: str) -> None:
        if job.name == "fulfil" and (reservation := await job.begun("reserve")):
            await job.step("undo", lambda id: warehouse.undo(id, reservation))


async def kept_jobs(order: AsyncEntity[Order], notify: Callable[[str], None]) -> None:
    @orders.on_job_failed
    async def failed(job: AsyncJob[Order], reason: str) -> None:
        await job.step("notify", lambda _: notify(reason))
        await job.keep_steps()

    await order.resume_job("fulfil")


def changes(articles: Kind[Article], index: SearchIndex) -> None:
    @articles.on_changes("search")
    def update_index(page: ChangePage[Article]) -> None:
        if page.is_reset:
            index.clear()
        for change in page.changes:
            if article := change.value:
                index.put(change.key, article)
            elif change.type in ("value", "deleted", "expired"):
                index.remove(change.key)


def conversations(threads: Kind, builder: StateGraph[MessagesState, None, MessagesState, MessagesState]) -> None:
    @app.post("/threads/{thread}")
    async def turn(entity: Annotated[AsyncEntity, threads.keyed_by("thread")], text: str) -> str:
        graph = builder.compile(checkpointer=FunkSaver(entity, atomic=True, keep=1))
        state = await graph.ainvoke(MessagesState(messages=[HumanMessage(text)]), {"configurable": {"thread_id": entity.key}})
        return str(state["messages"][-1].content)


def without_the_sdk(request: Request, user: dict[str, int], password: str, accepts: Callable[[object, str], bool]) -> object:
    url = request.headers["funk-state"]
    stored = httpx.get(url)
    count = 1 if stored.status_code == 404 else int(stored.text) + 1
    httpx.put(url, content=str(count))
    if not accepts(user, password):
        user["failures"] += 1
        httpx.put(url, json=user).raise_for_status()
        httpx.post(f"{url}/commit").raise_for_status()
        return "wrong password", 401
    return None


async def limits(job: AsyncJob, send: Callable[[str], None], tenant: str) -> None:
    mail = Limit("mail", concurrency=10, per_key=2, rate=(100, 60))
    await job.step("send", send, limit=mail.key(tenant))


@dataclass
class Page:
    id: str


@dataclass
class Image:
    url: str


class Printer(Protocol):
    async def draw(self, step_id: str, page: Page) -> Image: ...


def functions(app: FastAPI, pages: Kind, books: Kind, printer: Printer) -> None:
    @pages.job("render")
    async def render(job: AsyncJob, page: Page) -> Image:
        image: Image = await job.step("draw", lambda id: printer.draw(id, page), Image)
        return image

    @app.post("/render")
    async def render_page(page: Page) -> Image:  # The route has no key.
        image: Image = await pages.run(page.id, "render", page)
        return image

    @books.job("print")
    async def print_book(job: AsyncJob, content: list[Page]) -> list[Image]:
        children = [job.run(f"page-{page.id}", pages, page.id, "render", page) for page in content]
        return list(await asyncio.gather(*children))
