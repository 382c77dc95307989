"""Handlers of changes, under each server."""

import pytest
from funk_cluster import Kind, transaction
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
