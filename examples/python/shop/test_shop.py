"""Run `pytest`, or `funk dev --config funk.toml --chaos --test pytest -- uvicorn shop:app --port {port}`."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster

pytestmark = pytest.mark.funk("--config funk.toml -- uvicorn shop:app --port {port} --no-access-log", cwd=Path(__file__).parent)


def until(funk: Cluster, path: str, is_settled: Callable[[Any], bool]) -> Any:
    """Messages take effect after the request that has sent them."""
    deadline = time.monotonic() + 120
    while not ((response := funk.get(path)).is_success and is_settled(response.json())):
        assert time.monotonic() < deadline, response.text
        time.sleep(0.05)
    return response.json()


def sell(funk: Cluster) -> None:
    """Five users each want a fig and two plums, but there are only three figs."""
    figs, plums, *names = (uuid4().hex for _ in range(7))
    for sku, count in ((figs, 3), (plums, 20)):
        funk.post(f"/stock/{sku}", params={"count": count}).raise_for_status()

    def buy(user: str) -> tuple[str, Any]:
        funk.put(f"/users/{user}", params={"address": f"home of {user}"}).raise_for_status()
        for sku in (figs, plums, plums):
            funk.post(f"/carts/{user}/items", params={"sku": sku}).raise_for_status()
        id = funk.post(f"/carts/{user}/checkout").raise_for_status().json()
        order = until(funk, f"/orders/{id}", lambda order: order["status"] != "reserving")
        assert (order["address"], order["items"]) == (f"home of {user}", {figs: 1, plums: 2})
        return id, order

    with ThreadPoolExecutor() as pool:
        placed = [*pool.map(buy, names)]
    (late, _), *paying = [(id, order) for id, order in placed if order["status"] == "unpaid"]
    assert len(paying) == 2
    for id, order in paying:
        funk.post(f"/orders/{id}/payment").raise_for_status()
        assert until(funk, f"/users/{order['user']}", lambda user: user["paid"])["paid"] == [id]
    funk.fire_timer("order", late, "unpaid")
    until(funk, f"/orders/{late}", lambda order: order["status"] == "cancelled")
    assert funk.post(f"/orders/{late}/payment").status_code == 409
    assert until(funk, f"/stock/{figs}", lambda left: left >= 1) == 1
    assert until(funk, f"/stock/{plums}", lambda left: left >= 16) == 16


def test_the_shop_sells_exactly_what_it_has(funk: Cluster) -> None:
    sell(funk)
    while funk.is_chaos_pending():
        sell(funk)
