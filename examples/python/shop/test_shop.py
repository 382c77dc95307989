"""Run `pytest`, or `funk dev --chaos --test pytest -- uvicorn shop:app --port {port}`."""

import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster

pytestmark = pytest.mark.funk("-- uvicorn shop:app --port {port} --no-access-log", cwd=Path(__file__).parent)


def until(funk: Cluster, path: str, is_settled: Callable[[Any], bool]) -> Any:
    """Messages and jobs take effect after the request that has sent them."""
    deadline = time.monotonic() + 120
    while not ((response := funk.get(path)).is_success and is_settled(response.json())):
        assert time.monotonic() < deadline, response.text
        time.sleep(0.05)
    return response.json()


def buy(funk: Cluster, skus: list[str], pay_within: float = 900) -> tuple[str, Any]:
    """A new user orders one item for each element. Returns the order once it is reserved or cancelled."""
    user = uuid4().hex
    funk.put(f"/users/{user}", params={"address": f"home of {user}"}).raise_for_status()
    for sku in skus:
        funk.post(f"/carts/{user}/items", params={"sku": sku}).raise_for_status()
    id = funk.post(f"/carts/{user}/checkout", params={"pay_within": pay_within}).raise_for_status().json()
    order = until(funk, f"/orders/{id}", lambda order: order["status"] != "reserving")
    assert (order["address"], order["items"]) == (f"home of {user}", Counter(skus))
    return id, order


def unpaid(funk: Cluster, cursor: str = "") -> dict[str, Any]:
    page = funk.get("/unpaid-orders", params={"limit": 2, "cursor": cursor}).raise_for_status().json()
    return dict(page["orders"]) | (unpaid(funk, page["next"]) if page["next"] else {})


def outcome(funk: Cluster, id: str) -> str:
    order = until(funk, f"/orders/{id}", lambda order: order["status"] in ("shipped", "cancelled"))
    if order["status"] == "shipped":
        assert until(funk, f"/users/{order['user']}", lambda user: user["shipped"])["shipped"] == [id]
    return str(order["status"])


def sell(funk: Cluster) -> None:
    """Five users each want two plums and a fig, but there are only three figs. Two more have little time to pay for a plum."""
    figs, plums = uuid4().hex, uuid4().hex
    for sku, count in ((figs, 3), (plums, 20)):
        funk.post(f"/stock/{sku}", params={"count": count}).raise_for_status()
    with ThreadPoolExecutor() as pool:
        placed = dict(pool.map(lambda _: buy(funk, [plums, plums, figs]), range(5)))
    paying = {id: order for id, order in placed.items() if order["status"] == "unpaid"}
    assert len(paying) == 3
    assert {id: order for id, order in unpaid(funk).items() if plums in order["items"]} == paying
    for id in paying:
        funk.post(f"/orders/{id}/payment").raise_for_status()
        assert id not in unpaid(funk)
        assert outcome(funk, id) == "shipped"

    late, _ = buy(funk, [plums], pay_within=0.1)
    assert outcome(funk, late) == "cancelled"
    assert funk.post(f"/orders/{late}/payment").status_code == 409
    # This payment races with its timeout. The order is shipped exactly if it was accepted.
    close, _ = buy(funk, [plums], pay_within=0.05)
    status = funk.post(f"/orders/{close}/payment").status_code
    assert (status, outcome(funk, close)) in [(200, "shipped"), (409, "cancelled")]

    expected = 20 - 3 * 2 - (status == 200)
    assert until(funk, f"/stock/{plums}", lambda left: left >= expected) == expected
    assert funk.get(f"/stock/{figs}").json() == 0


def test_the_shop_sells_exactly_what_it_has(funk: Cluster) -> None:
    sell(funk)
    while funk.is_chaos_pending(rounds=2):
        sell(funk)
