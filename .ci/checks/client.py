"""A small HTTP client, with a new connection for each request."""

import http.client
import itertools
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from .processes import TIMEOUT, until

# A client may repeat a request after these statuses.
UNAVAILABLE = (502, 503, 504)


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str


def accepts(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT):
        return True


def request(
    port: int, target: str, headers: Sequence[str] = (), method: str = "GET", body: str = "", host: str = "127.0.0.1", timeout: float = TIMEOUT
) -> Response:
    """Sends the target and the header lines exactly as they are."""
    with socket.create_connection((host, port), timeout) as connection:
        lines = [f"{method} {target} HTTP/1.1", f"Host: {host}", f"Content-Length: {len(body.encode())}", *headers, "", body]
        connection.sendall("\r\n".join(lines).encode())
        response = http.client.HTTPResponse(connection)
        response.begin()
        return Response(response.status, response.headers, response.read().decode())


def retried(ports: Sequence[int], target: str, headers: Sequence[str] = (), method: str = "GET", body: str = "", timeout: float = TIMEOUT) -> Response:
    """Tries the ports in turn until one is available, as a client behind a load balancer does. `timeout` limits each attempt."""
    turns = itertools.cycle(ports)

    def attempt() -> Response:
        response = request(next(turns), target, headers, method, body, timeout=timeout)
        if response.status in UNAVAILABLE:
            raise ConnectionError(f"{response.status} {response.text}")
        return response

    return until(f"a response to {method} {target}", attempt, interval=0.02)
