"""Installs an SDK's shop as the sidecar manifests say, without Kubernetes. It needs root, `ip`, PostgreSQL and PyYAML.

Usage: .ci/tool programs.pods FUNK python|typescript COMMAND..., in the program's folder.
"""

import json
import os
import sys
from typing import NamedTuple

from ..client import UNAVAILABLE
from ..commands import expect
from .containers import Pod, enter_namespaces
from .kubectl import Operator

MANIFESTS = ("kubernetes-proxy.yaml", "kubernetes-deployment.yaml")


class Shop(NamedTuple):
    """The requests that place an order, and a route without a key that queries it."""

    order: list[tuple[str, str, object]]
    unpaid: str


SHOPS = {
    "python": Shop(
        [
            ("PUT", "/users/ann?address=home", None),
            ("POST", "/stock/figs?count=1", None),
            ("POST", "/carts/ann/items?sku=figs", None),
            ("POST", "/carts/ann/checkout", None),
        ],
        "/unpaid-orders",
    ),
    "typescript": Shop(
        [
            ("POST", "/users", {"id": "ann", "name": "Ann"}),  # a call from a route without a key
            ("POST", "/stock/figs/deliveries", {"count": 1}),
            ("POST", "/carts/ann/items/figs", None),
            ("POST", "/carts/ann/checkout", None),
        ],
        "/unpaid",
    ),
}


def await_response(operator: Operator, pod: Pod, method: str, path: str, body: object = None, wanted: str = "") -> None:
    """Repeats a request while the pod is unavailable, or the response lacks the wanted text."""
    headers = ["Content-Type: application/json"] + ([] if method == "GET" else [f"Idempotency-Key: {path}"])

    def attempt() -> bool:
        response = pod.request("http", path, headers, method, json.dumps(body) if body else "")
        expect(response.status < 300 or response.status in UNAVAILABLE, f"{method} {path} on {pod.name}: {response.status} {response.text}")
        if response.status in UNAVAILABLE or wanted not in response.text:
            raise ConnectionError(f"{response.status} {response.text}")
        return True

    operator.until(f"{method} {path} on {pod.name}", attempt)


def check(operator: Operator, manifest: str, shop: Shop) -> None:
    operator.follow(manifest)
    operator.follow("kubernetes-init.yaml")
    pods = operator.namespace().pods("shop")
    for method, path, body in shop.order:
        await_response(operator, pods[0], method, path, body)
    for pod in pods:
        await_response(operator, pod, "GET", shop.unpaid, wanted="figs")
    # The program must find the new secret URL.
    pods[0].kill("proxy")
    operator.until("the restart of a proxy", pods[0].is_ready)
    await_response(operator, pods[0], "GET", shop.unpaid, wanted="figs")
    expect(sum(pod.restarts for pod in pods) == 1, "a container has exited by itself")
    print(f"{manifest}: each of {len(pods)} pods finds the order, the first also after its proxy has restarted", flush=True)


def main() -> None:
    if len(sys.argv) < 4 or sys.argv[2] not in SHOPS or os.geteuid() != 0:
        sys.exit(__doc__)
    enter_namespaces("programs.pods")
    for manifest in MANIFESTS:
        with Operator(sys.argv[1], sys.argv[3:]) as operator:
            if manifest == "kubernetes-deployment.yaml":
                operator.start_database()
            check(operator, manifest, SHOPS[sys.argv[2]])


if __name__ == "__main__":
    main()
