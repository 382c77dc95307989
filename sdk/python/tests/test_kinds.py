"""Kinds and their handlers, under each server."""

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from funk_cluster import CallError, FunkError, Kind, _wire, message, transaction
from funk_cluster.fastapi import AsyncEntity, Message, install
from funk_cluster.testing import Cluster, start
from kinds import KINDS, Bounce, Cart, Note, Ping, Relay, Reserve, Reserved, SoldOut, carts, notes, stock
from websockets.sync.client import connect

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
CLIENT = {"authorization": "ann", "x-forwarded-proto": "https"}


def noted(kind: Kind, key: str, count: int) -> list[str]:
    with transaction(key, kind=kind) as entity:
        entity.commit()
        return [entry.value for entry in islice(entity.log("notes", str).tail(recheck=lambda: True), count)]


def test_a_route_of_a_kind_has_its_own_entities_and_makes_no_call(server: Cluster, key: str) -> None:
    assert server.post(f"/inline/{key}/add").json() == 1
    server.get("/url/any/calls")
    assert server.post(f"/carts/{key}/a", headers=CLIENT).json() == ["a"]
    assert server.post(f"/carts/{key}/b", headers=CLIENT).json() == ["a", "b"]
    assert server.get("/url/any/calls").json() == 0
    assert server.post(f"/inline/{key}/add").json() == 2


@pytest.mark.parametrize("route", ["url", "misplaced"])
def test_a_handler_fails_with_another_kind_or_key(server: Cluster, key: str, route: str) -> None:
    assert server.post(f"/{route}/{key}/a", headers=CLIENT).status_code == 500
    assert server.get(f"/url/{key}/exists").json() is False


@pytest.mark.usefixtures("beside")
def test_messages_with_the_same_fields_reach_their_own_handlers(key: str) -> None:
    @message("sold-out")
    @dataclass
    class Earlier:
        name: str

    with transaction(key) as sender:
        for _ in range(2):
            sender.send(stock, key, Reserve(key))
    assert noted(carts, key, 2) == ["reserved", f"{key} is sold out"]
    with transaction(key, kind=carts) as cart:
        assert cart.get(Cart) == Cart([key])
        cart.send(carts, key, Earlier("figs"))
    assert noted(carts, key, 3)[2] == "figs is sold out"


@pytest.mark.usefixtures("beside")
def test_a_call_gets_a_typed_reply_and_takes_effect_once(key: str) -> None:
    with pytest.raises(CallError, match=r"name a cart \(422\)"):
        stock.call_sync(key, Reserve(""))
    for _ in range(2):
        assert stock.call_sync(key, Reserve(key), Reserved | SoldOut, idempotency_key="first") == Reserved(key)
    assert stock.call_sync(key, Reserve(key), Reserved | SoldOut) == SoldOut(key)
    with pytest.raises(FunkError, match="the reply is a sold-out"):
        stock.call_sync(key, Reserve(key), Reserved)


@pytest.mark.usefixtures("beside")
def test_both_forms_of_a_call_send_the_same_idempotency_key(key: str) -> None:
    assert stock.call_sync(key, Reserve(key), Reserved, idempotency_key="Müller ") == Reserved(key)
    assert asyncio.run(stock.call(key, Reserve(key), Reserved, idempotency_key="Müller ")) == Reserved(key)


@pytest.mark.usefixtures("outside")
def test_a_cycle_of_calls_is_an_error(key: str) -> None:
    a, b = f"{key}/a", f"{key}/b"
    assert stock.call_sync(a, Relay([b]), list[str]) == [a, b]
    with pytest.raises(CallError, match=r"cycle.*\(508\)"):
        stock.call_sync(a, Relay([b, a]))
    with transaction(a, kind=stock) as first, transaction(b, kind=stock) as second, ThreadPoolExecutor() as pool:

        def cross(entity: Any, other: str) -> int:
            try:
                entity.call(stock, other, Relay([]))
            except CallError as error:
                return error.status
            finally:
                entity.rollback()
            return 200

        assert first.get(int) == second.get(int) == 0
        assert sorted(pool.map(cross, [first, second], [b, a])) in ([200, 508], [508, 508])


@pytest.mark.usefixtures("beside")
def test_a_cycle_through_a_kind_is_an_error_too(key: str) -> None:
    with pytest.raises(CallError, match=r"\(508\)"):
        stock.call_sync(key, Bounce())
    with transaction(key, kind=stock) as item:
        item.get(int)
        with pytest.raises(CallError, match=r"\(508\)"):
            stock.call_sync(key, Relay([]))


@pytest.mark.usefixtures("outside")
def test_a_route_without_a_key_passes_its_trace_on(fastapi: Cluster, key: str) -> None:
    fastapi.post("/keyless", params={"key": key}, headers={"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}).raise_for_status()
    assert TRACE in noted(stock, key, 1)[0]


@pytest.mark.usefixtures("outside")
def test_the_elements_of_a_reply_are_not_taken_for_another_class(key: str) -> None:
    assert stock.call_sync(key, Ping(), list[SoldOut]) == [SoldOut(key)]
    with pytest.raises(FunkError, match="same fields"):
        stock.call_sync(key, Ping(), list[Reserved | SoldOut])


@pytest.mark.usefixtures("outside")
def test_a_message_without_data_arrives_as_typescript_sends_it(key: str) -> None:
    _wire.run(_wire.post(f"{_wire.secret_url()}/call?kind=stock&key={key}", '{"type": "Ping", "version": 1}'))


@pytest.mark.parametrize("action", ["wait", "send-astray"])
def test_what_could_never_happen_fails_the_request(server: Cluster, key: str, action: str) -> None:
    assert server.post(f"/carts/{key}/{action}", headers=CLIENT).status_code == 500
    # uvicorn closes a connection after an exception. The proxy repeats a GET that meets it.
    server.get("/url/any/calls").raise_for_status()


def test_a_handler_with_the_wrong_parameters_is_rejected() -> None:
    kind: Any = Kind("kind")
    with pytest.raises(TypeError, match=r"\(entity, message\)"):
        kind.on(Ping)(lambda message: None)
    with pytest.raises(TypeError, match=r"\(entity\)"):
        kind.timer("a")(lambda: None)


def test_a_route_passes_on_the_rejection_of_its_call(fastapi: Cluster, key: str) -> None:
    response = fastapi.post(f"/carts/{key}/reserve", headers=CLIENT)
    assert (response.status_code, response.json()) == (422, {"detail": "name a cart"})


def test_a_timer_passes_no_middleware_and_continues_the_trace(beside: Cluster, key: str) -> None:
    beside.post(f"/carts/{key}/remind", headers=CLIENT | {"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}).raise_for_status()
    assert noted(carts, key, 1) == [TRACE]
    assert noted(notes, key, 1) == ["reminded of figs"]


def test_a_timer_is_fired_early(beside: Cluster, key: str) -> None:
    beside.post(f"/carts/{key}/remind-later", headers=CLIENT).raise_for_status()
    beside.fire_timer(carts, key, "remind:figs")
    with transaction(key, kind=carts) as cart:
        assert cart.snapshot.log("notes", str).indexes() == range(1)
    with pytest.raises(FunkError, match="404"):
        beside.fire_timer(carts, key, "remind:figs")


def test_callbacks_follow_only_a_durable_commit(beside: Cluster, key: str) -> None:
    assert beside.post(f"/carts/{key}/announce-too-much", headers=CLIENT).status_code == 413
    # uvicorn closes a connection after an exception. The proxy repeats a GET that meets it.
    beside.get("/url/any/calls").raise_for_status()
    assert beside.post(f"/carts/{key}/announce", headers=CLIENT).json() == ["announce"]
    assert noted(notes, key, 1) == ["announce"]
    seen = []
    with transaction(key, kind=carts) as cart:
        cart.after_commit(lambda: seen.append(Cart(["rolled back"])))
        cart.rollback()
        cart.get(Cart).items.append("b")
        cart.after_commit(lambda: 1 / 0)
        cart.after_commit(lambda: seen.append(cart.snapshot.get(Cart)))
        cart.commit()
        assert seen == [Cart(["announce", "b"])]


@pytest.mark.usefixtures("beside")
@pytest.mark.parametrize("job", ["task", "thread"])
def test_a_cancelled_job_stops(key: str, job: str) -> None:
    with transaction(key, kind=carts) as cart:
        cart.start_job(job)
        cart.commit()
        noted(notes, key, 1)
        cart.cancel_job(job)
    assert noted(notes, key, 2)[1] == "stopped"


@pytest.mark.usefixtures("outside")
def test_a_cancelled_job_on_a_route_stops(key: str) -> None:
    with transaction(key) as entity:
        entity.start_job("0")
        entity.commit()
        noted(notes, key, 1)
        entity.cancel_job("0")
    assert noted(notes, key, 2)[1] == "stopped"


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("uvicorn on_fastapi:app --port {port} --workers 2 --log-level warning", marks=pytest.mark.long),
        "gunicorn on_flask:app --threads 4 --graceful-timeout 600 --bind 127.0.0.1:{port} --no-control-socket",
    ],
)
def test_a_job_does_not_hold_up_a_reload(monkeypatch: pytest.MonkeyPatch, key: str, command: str) -> None:
    with start(f"--key path:1 --shards 1 --hang-timeout 600 -- {command}", cwd=Path(__file__).parent / "apps") as funk:
        monkeypatch.setenv("FUNK_STATE_URL_FILE", funk.get("/url/any/url_file").json())
        with transaction(key, kind=carts) as cart:
            cart.start_job("idle")
        [started] = noted(notes, key, 1)
        # The server replaces its worker once that has no request.
        os.kill(int(started.split()[-1]), signal.SIGTERM)
        assert noted(notes, key, 2)[1] != started


@pytest.mark.long
def test_a_graceful_restart_stores_the_last_save_and_a_move_stops_the_job(monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    command = "--key path:1 --shards 4 --hang-timeout 60 -- uvicorn on_fastapi:app --port {port} --log-level warning"
    with start(command, nodes=2, cwd=Path(__file__).parent / "apps") as funk:
        response = funk.get(f"/url/{key}/url_file")
        monkeypatch.setenv("FUNK_STATE_URL_FILE", response.json())
        with transaction(key, kind=carts) as cart:
            cart.start_job("moving")
            cart.commit()
            next(cart.log("notes", str).tail(recheck=lambda: True))
        with connect(f"ws{funk.url[4:]}/url/{key}/socket", proxy=None, open_timeout=60) as socket:
            socket.send("7")
            assert socket.recv() == "7"
            funk.restart(response.headers["funk-owner"])
        assert [event.data for event in islice(funk.follow(f"/url/{key}/follow"), 2)] == ["7", "-1"]
        assert Path(f"{response.json()}.stopped").read_text() == "moved"


@pytest.mark.usefixtures("outside")
def test_work_without_a_handler_is_rejected_at_once(key: str) -> None:
    with transaction(key, kind=carts) as cart:
        mistakes: list[Any] = [lambda: cart.set_timer("a", after=1), lambda: cart.start_job("a"), lambda: cart.send(stock, key, Note(""))]
        for mistake in mistakes:
            with pytest.raises(FunkError, match="has no handler"):
                mistake()
        with pytest.raises(TypeError, match="not a <class 'int'>"):
            cart.get(int)  # type: ignore[call-overload]
        assert cart.get() == cart.snapshot.get() == Cart()
        with pytest.raises(TypeError, match="is an instance of a class that it handles: Reserve"):
            cart.send(stock, key, Reserve)  # type: ignore[call-overload]
        with pytest.raises(TypeError, match="must be a str"):
            cart.send(stock, b"42", Reserve(key))  # type: ignore[call-overload]


def test_a_message_of_a_newer_version_is_not_handled(beside: Cluster, key: str) -> None:
    body = '{"type": "sold-out", "version": 3, "data": {"sku": "figs"}}'
    with pytest.raises(FunkError, match="has version 3"):
        _wire.run(_wire.post(f"{_wire.secret_url()}/call?kind=cart&key={key}", body))
    assert beside.post("/.funk", content=body, headers={"funk-caller": "call", "funk-kind": "cart"}).status_code == 403


def test_the_key_is_in_the_openapi_document_and_a_test_client_is_sent_to_the_fixture() -> None:
    app = FastAPI()
    install(app, KINDS)

    @app.post("/carts/{id}")
    async def add(cart: Annotated[AsyncEntity, carts.keyed_by("id")]) -> None:
        pass

    [parameter] = app.openapi()["paths"]["/carts/{id}"]["post"]["parameters"]
    assert (parameter["name"], parameter["in"]) == ("id", "path")
    with pytest.raises(FunkError, match="the fixture `funk`"):
        TestClient(app).post("/carts/ann")


def test_a_union_without_type_names_must_be_unambiguous() -> None:
    Message(Reserve | Reserved)
    with pytest.raises(TypeError, match="same fields"):
        Message(Reserved | SoldOut)
