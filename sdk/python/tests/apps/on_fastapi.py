import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import actions
import kinds
import payments
import processes
import table
from actions import Counter
from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, FastAPI, Header, HTTPException, Request, Response, WebSocket
from fastapi.responses import StreamingResponse
from funk_cluster import FunkError, LogEnded
from funk_cluster.fastapi import AsyncEntity, Entity, FunkMiddleware, Message, Value, install


@asynccontextmanager
async def with_two_threads(_: FastAPI) -> AsyncIterator[None]:
    current_default_thread_limiter().total_tokens = 2
    yield


api = FastAPI(lifespan=with_two_threads)
api.add_middleware(FunkMiddleware)
api.add_exception_handler(LookupError, lambda *_: Response("handled"))
late_errors: asyncio.Queue[str] = asyncio.Queue()
Count = Annotated[Counter, Value(Counter)]


def signed_in(authorization: Annotated[str, Header()] = "") -> None:
    if not authorization:
        raise HTTPException(401)


shop = FastAPI(dependencies=[Depends(signed_in)])
install(shop, kinds.KINDS)


@shop.middleware("http")
async def only_https(request: Request, call_next: Any) -> Any:
    return await call_next(request) if request.url.scheme == "https" else Response(status_code=301)


@shop.post("/carts/{id}/reserve")
async def reserve(cart: Annotated[AsyncEntity, kinds.carts.keyed_by("id")], name: str = "") -> None:
    await cart.call(kinds.stock, cart.key, kinds.Reserve(name))


@shop.post("/pay")
async def pay(wallet: str) -> int:
    return await payments.wallets.call(wallet, payments.Pay(100))


@shop.post("/wallets/{id}")
def deposit(wallet: Annotated[Entity[int], payments.wallets.keyed_by("id", state="inline")], id: int) -> list[int]:
    return payments.deposit(wallet)


@shop.post("/tills/{id}")
async def refuse(till: Annotated[AsyncEntity[int], payments.tills.keyed_by("id")], wallet: str = "") -> None:
    if wallet:
        await till.call(payments.wallets, wallet, payments.Fail("detail", 429))
    raise FunkError(409, "closed")


@shop.post("/bills/{id}")
async def settle(bill: Annotated[AsyncEntity, payments.bills.keyed_by("id")]) -> None:
    await payments.pay_twice_and_fail_once(bill)


@shop.post("/{route}/{id}/{action}")
def change(cart: Annotated[Entity, kinds.carts.keyed_by("id")], route: str, action: str) -> list[str]:
    return kinds.act(cart, action)


@shop.get("/carts/{id}")
async def show(cart: Annotated[kinds.Cart, kinds.carts.value("id")]) -> kinds.Cart:
    return cart


@shop.get("/tickets")
async def find(owner: str, cursor: str | None = None) -> list[str]:
    return (await processes.by_price.find(prefix=(owner,), cursor=cursor)).keys()


async def app(scope: Any, receive: Any, send: Any) -> None:
    if scope.get("path", "").startswith("/table/"):
        return await table.app_for(scope["path"])(scope, receive, send)  # type: ignore[no-any-return]
    if dict(scope.get("headers", ())).keys() & {b"funk-kind", b"authorization"} or scope.get("path") == "/.funk":
        return await shop(scope, receive, send)
    try:
        await api(scope, receive, send)
    except FunkError as error:
        if not scope["path"].endswith("/late"):
            raise
        late_errors.put_nowait(error.message)


@api.get("/late-error")
async def late_error() -> str:
    return await late_errors.get()


async def write_on_exit(entity: AsyncEntity, counter: Count, how: str) -> AsyncIterator[None]:
    yield
    if how == "set":
        entity.set(Counter(1))
    else:
        counter.count += 1


@api.post("/{route}/{key}/late", dependencies=[Depends(write_on_exit)])
async def late() -> None:
    pass


@api.post("/{route}/{key}/add_async", status_code=204)
async def add_async(counter: Count) -> None:
    counter.count += 1


# FastAPI validates the result in a second thread, while the key is locked.
@api.post("/{route}/{key}/add_twice")
def add_twice(entity: Entity) -> int:
    return actions.add_twice(entity)


@api.post("/{route}/{key}/handled")
def handled(entity: Entity) -> None:
    actions.add(entity)
    actions.counts(entity)
    raise LookupError


@api.websocket("/{route}/{key}/socket")
async def socket(socket: WebSocket, entity: AsyncEntity) -> None:
    entity.log("counts", int).append(0)
    await socket.accept()
    async for text in socket.iter_text():
        entity.log("counts", int).append(int(text))
        await entity.commit()
        await socket.send_text(text)
    entity.log("counts", int).append(-1)


@api.websocket("/{route}/{key}/tail")
async def tail(socket: WebSocket, entity: AsyncEntity) -> None:
    await socket.accept()
    try:
        async for entry in entity.log("posts", str).tail():
            await socket.send_text(entry.value)
    except LogEnded:
        await socket.send_text("ended")
    entity.map("left", int).put("ann", 1)


@api.get("/{route}/{key}/token")
async def token(funk_token: Annotated[str, Header()]) -> str:
    return funk_token


@api.post("/keyless")
async def keyless(key: str) -> None:
    await kinds.stock.call(key, kinds.Ping())


@api.post("/inbox")
@api.post("/{route}/{key}/alias_of_inbox")
async def inbox(entity: AsyncEntity, message: Annotated[Counter, Message(Counter)]) -> None:
    entity.set_timer(str(message.count), after=0)


@api.post("/timer")
async def timer(entity: AsyncEntity, funk_timer: Annotated[str, Header()]) -> None:
    entity.require_caller("timer")
    entity.start_job(funk_timer)


@api.post("/job")
def job(entity: Entity, funk_job: Annotated[int, Header()]) -> None:
    entity.require_caller("job")
    if not funk_job:
        return kinds.thread(entity)
    entity.log("counts", int).append(funk_job)
    entity.commit()
    entity.log("counts", int).append(-funk_job)


@api.api_route("/{route}/{key}/{name}", methods=["GET", "POST"])
def act(name: str, entity: Entity, request: Request) -> Response:
    body = actions.run(name, entity)
    return Response(body) if isinstance(body, str) else StreamingResponse(body, headers=request.query_params)
