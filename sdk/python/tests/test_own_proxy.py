"""Only the program's own proxy gets handlers to run."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import httpx2
import pytest
from fastapi import FastAPI, WebSocket
from fastapi.testclient import TestClient
from funk_cluster import ChangePage, Kind, _own_proxy, message, wsgi
from funk_cluster.fastapi import AsyncEntity, Message, install
from funk_cluster.testing import Cluster
from pydantic import BaseModel
from starlette.websockets import WebSocketDisconnect

STATE = {"funk-state": "http://127.0.0.1:0/f0000002", "funk-epoch": "1", "funk-kind": "order", "funk-key": "17"}
REFUND = {"type": "refund", "version": 1, "data": {}}
PAGE = {"reader": "copy", "reset": False, "gap": None, "epoch": "1", "changes": []}
# A path, the headers of a proxy except for its token, and a body.
Requests = list[tuple[str, dict[str, str], object]]
POSTED: Requests = [("/.funk", STATE | {"funk-caller": "message"}, REFUND), ("/.funk", {"funk-caller": "changes"}, PAGE)]
ROUTED: Requests = [
    ("/orders/17", STATE | {"funk-caller": "client"}, {}),
    ("/inbox", STATE | {"funk-caller": "message", "funk-kind": "proxy"}, {}),
]

effects: list[str] = []
orders = Kind("order")
app = FastAPI()
install(app, [orders])


@message("refund")
class Refund(BaseModel):
    pass


@orders.on(Refund)
async def refund(_order: AsyncEntity, _refund: Refund) -> None:
    effects.append("message")


@orders.on_changes("copy")
def copy(_page: ChangePage[Any]) -> None:
    effects.append("changes")


@app.post("/orders/{id}")
async def route(_order: Annotated[AsyncEntity, orders.keyed_by("id")]) -> None:
    effects.append("route")


@app.post("/inbox")
async def inbox(_refund: Annotated[Refund, Message(Refund)]) -> None:
    effects.append("inbox")


@app.websocket("/orders/{id}")
async def socket(socket: WebSocket) -> None:
    await socket.accept()


@pytest.fixture(autouse=True)
def fresh(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(_own_proxy, "_known", "")
    yield
    effects.clear()


def statuses(client: Any, token: str, requests: Requests) -> list[int]:
    return [client.post(path, headers=headers | {"funk-token": token}, content=json.dumps(body)).status_code for path, headers, body in requests]


def test_no_handler_runs_without_the_token(token: str) -> None:
    on_wsgi = httpx2.Client(base_url="http://localhost", transport=httpx2.WSGITransport(wsgi.FunkMiddleware(lambda *_: [], [orders])))
    for client, requests in [(TestClient(app), POSTED + ROUTED), (on_wsgi, POSTED)]:
        assert max(statuses(client, token, requests)) < 300 and len(effects) == len(requests)
        effects.clear()
        for forged in ("", "token", token[:-64] + "0" * 64):
            assert set(statuses(client, forged, requests)) == {403}
    assert TestClient(app).post("/inbox", json={}).status_code == 403
    with pytest.raises(WebSocketDisconnect), TestClient(app).websocket_connect("/orders/17", headers=STATE):
        pass
    assert effects == []


@pytest.mark.parametrize(
    ("own", "peer", "status"),
    [
        ("192.0.2.1", "192.0.2.2", 403),
        # With --upstream http://192.0.2.1
        ("192.0.2.1", "192.0.2.1", 204),
        # The server has taken the peer from X-Forwarded-For.
        ("127.0.0.1", "192.0.2.2", 204),
        ("[::1]", "192.0.2.2", 204),
    ],
)
def test_another_machine_is_refused_even_with_the_token(token: str, own: str, peer: str, status: int) -> None:
    async def with_addresses(scope: Any, receive: Any, send: Any) -> None:
        await app(scope | {"server": (own.strip("[]"), 80), "client": (peer, 0)}, receive, send)

    assert statuses(TestClient(with_addresses), token, POSTED) == [status, status]


def test_without_the_file_the_proxy_confirms_its_token(fastapi: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("FUNK_STATE_URL_FILE", raising=False)
    secret = Path(fastapi.get("/url/any/url_file").json()).read_text()
    token = fastapi.get("/url/any/token").json()
    for forged in (token[:-64] + "0" * 64, f"{fastapi.url}/{token[-64:]}", secret):
        assert statuses(TestClient(app), forged, POSTED) == [403, 403]
    assert statuses(TestClient(app), token, POSTED) == [204, 204]
