"""Both clients, against scripted failures of the network."""

import asyncio
import time
from email.utils import formatdate
from typing import Any

import httpx2
import pytest
from funk_cluster import AsyncClient, Client, FunkError


class Scripted:
    def __init__(self, is_async: bool) -> None:
        self.is_async = is_async
        self.outcomes: list[int | str | httpx2.Response | Exception] = []
        self.requests: list[tuple[dict[str, str], bytes]] = []
        self.options: dict[str, Any] = {"base_url": "http://127.0.0.1", "transport": httpx2.MockTransport(self.respond)}

    def respond(self, request: httpx2.Request) -> httpx2.Response:
        self.requests.append((dict(request.headers), request.content))
        match self.outcomes.pop(0):
            case int(status):
                return httpx2.Response(status)
            case str(events):
                return httpx2.Response(200, text=f"retry: 500\n\n{events}", headers={"content-type": "text/event-stream"})
            case httpx2.Response() as response:
                return response
            case error:
                raise error

    def post(self) -> int:
        if self.is_async:
            return asyncio.run(AsyncClient(**self.options).post("/", content=b"body")).status_code
        return Client(**self.options).post("/", content=b"body").status_code

    async def follow(self, events: list[httpx2.ServerSentEvent]) -> None:
        if self.is_async:
            async for event in AsyncClient(**self.options).follow("/"):
                events.append(event)
        else:
            events.extend(Client(**self.options).follow("/"))


@pytest.fixture(params=["sync", "async"])
def client(request: pytest.FixtureRequest) -> Scripted:
    return Scripted(request.param == "async")


def test_only_the_attempts_of_one_request_share_a_key(client: Scripted) -> None:
    client.outcomes = [httpx2.ReadError("reset"), 502, 200, 500]
    assert [client.post(), client.post()] == [200, 500]
    first, second, third, other = ((headers["idempotency-key"], body) for headers, body in client.requests)
    assert first == second == third != other


def test_the_last_outcome_is_the_callers(client: Scripted) -> None:
    client.outcomes, client.options["retry_for"] = [503, httpx2.ConnectError("refused")], 0
    assert client.post() == 503
    with pytest.raises(httpx2.ConnectError):
        client.post()


def test_following_resumes_where_a_stream_without_entries_began(client: Scripted) -> None:
    client.outcomes = ["retry: 500\nid: 7\n\n", "", 403]
    events: list[httpx2.ServerSentEvent] = []
    with pytest.raises(FunkError, match="403"):
        asyncio.run(client.follow(events))
    assert not events
    assert [headers["last-event-id"] for headers, _ in client.requests] == ["", "7", "7"]


def test_a_retry_waits_for_retry_after_and_a_random_time(client: Scripted, monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []

    async def sleep(seconds: float) -> None:
        delays.append(seconds)

    monkeypatch.setattr(time, "sleep", delays.append)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    values = ["3", "3", formatdate(time.time() + 600, usegmt=True), "soon", "9" * 400]
    client.outcomes, client.options["retry_for"] = [httpx2.Response(503, headers={"retry-after": value}) for value in values], 3_600
    assert client.post() == 503
    first, second, dated, malformed = delays
    assert first != second and 3 <= first <= 6 and 3 <= second <= 6 and 300 < dated <= 1_200 and malformed <= 1


def test_following_resumes_after_the_last_whole_event(client: Scripted) -> None:
    client.outcomes = ["id: 1\ndata: a\n\nid: 2\ndata: cut", "", 503, "id: 2\ndata: \n\nevent: trimmed\nid:\ndata: gap\n\n", 403]
    events: list[httpx2.ServerSentEvent] = []
    with pytest.raises(FunkError, match="403"):
        asyncio.run(client.follow(events))
    assert [(event.event, event.data) for event in events] == [("message", "a"), ("message", ""), ("trimmed", "gap")]
    assert [headers["last-event-id"] for headers, _ in client.requests] == ["", "1", "1", "1", ""]
