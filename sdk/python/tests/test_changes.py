"""Handlers of changes, under each server."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest
from funk_cluster import ChangePage, Kind, transaction
from funk_cluster.testing import Cluster
from funk_cluster.wsgi import FunkMiddleware
from kinds import Cart, lists, notes
from test_kinds import noted


def test_a_handler_gets_each_change_in_order_after_its_failure(beside: Cluster, key: str) -> None:
    with transaction(key, kind=lists) as entity:
        entity.set(Cart(["figs"]))
        entity.map("prices", int, version=2, migrate=lambda _, old: old).put("figs", 3)
        entity.log("photos", bytes).append(b"\xff")
        entity.commit()
        entity.delete()
    assert noted(notes, key, 4) == ["value Cart(items=['figs'])", "row prices figs 3", r"entry photos 0 b'\xff'", "deleted None"]


@pytest.mark.parametrize("caller", ["readers", "changes"])
def test_a_client_cannot_reach_the_handlers(fastapi: Cluster, caller: str) -> None:
    assert fastapi.post("/.funk", headers={"funk-caller": caller}).is_client_error


def test_mistakes_are_rejected_at_the_start() -> None:
    first, second = Kind("first"), Kind("second")
    with pytest.raises(ValueError, match="1 to 64"):
        first.on_changes("archive")
    first.on_changes("copy")(lambda _: None)
    second.on_changes("copy")(lambda _: None)
    with pytest.raises(ValueError, match="two different handlers"):
        FunkMiddleware(lambda *_: [], [first, second])


def post_page(token: str, kind: Kind[Cart], *values: object) -> int:
    """Posts as the proxy does, and returns the status."""
    changes = [{"type": "value", "kind": kind.name, "key": "ann", "time_ms": 0, "position": "", "text": json.dumps(value)} for value in values]
    page = {"reader": "copy", "reset": False, "gap": None, "epoch": "1", "changes": changes}
    with httpx2.Client(transport=httpx2.WSGITransport(FunkMiddleware(lambda *_: [], [kind]))) as client:
        return client.post("http://localhost/.funk", headers={"funk-caller": "changes", "funk-token": token}, json=page).status_code


@pytest.mark.parametrize("form", ["plain", "async", "decorated"])
def test_a_page_is_rejected_while_the_handler_has_an_earlier_one(form: str, token: str, caplog: pytest.LogCaptureFixture) -> None:
    carts, has_begun, may_end = Kind("cart", Cart), threading.Event(), threading.Event()

    def plain(_: ChangePage[Cart]) -> None:
        if not has_begun.is_set():
            has_begun.set()
            may_end.wait()

    async def awaited(page: ChangePage[Cart]) -> None:
        await asyncio.to_thread(plain, page)

    def decorated(page: ChangePage[Cart]) -> object:
        return awaited(page)

    carts.on_changes("copy")({"plain": plain, "async": awaited, "decorated": decorated}[form])
    with ThreadPoolExecutor() as pool:
        first = pool.submit(post_page, token, carts)
        has_begun.wait()
        second = post_page(token, carts)
        may_end.set()
    assert (first.result(), second, post_page(token, carts)) == (204, 500, 204)
    assert "still busy" in caplog.text


def test_a_value_that_cannot_be_decoded_names_its_entity(token: str, caplog: pytest.LogCaptureFixture) -> None:
    carts = Kind("cart", Cart)
    carts.on_changes("copy")(lambda page: page.changes[0].value)
    assert post_page(token, carts, 7) == 500
    assert "in a change of cart 'ann'" in caplog.text
    assert post_page(token, carts, {"items": []}, 7) == 204
