"""A small HTTP client, with a new connection for each request, and threads that keep a cluster busy."""

import http.client
import itertools
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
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


@contextmanager
def clients(count: int, act: Callable[[int], None], pause: float = 0) -> Iterator[Callable[[], bool]]:
    """Each client calls `act` with its number again and again. Yields a function that tells whether one has failed.

    The end of the block stops the clients, and raises such a failure.
    """
    ends = threading.Event()

    def client(number: int) -> None:
        while not ends.wait(pause):
            act(number)

    with ThreadPoolExecutor(count) as pool:
        running = [pool.submit(client, number) for number in range(count)]
        try:
            yield lambda: any(each.done() for each in running)
        finally:
            ends.set()
    for each in running:
        each.result()
