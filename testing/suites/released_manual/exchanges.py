"""Requests for the manual's programs, and what these must respond. A program that exists in several languages gets the same ones."""

import re
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..client import UNAVAILABLE, accepts, request
from ..commands import expect
from ..processes import Processes


@dataclass(frozen=True)
class Exchange:
    method: str
    target: str
    body: str
    # A pattern for the start of the response: its status, a space, and its body.
    expected: str


CARTS = [
    Exchange("POST", "/carts/ann", "figs", r'200 \{"items":\["figs"\]\}'),
    Exchange("POST", "/carts/ann", "tea", r'200 \{"items":\["figs","tea"\]\}'),
    Exchange("GET", "/carts/ann", "", r'200 \{"items":\["figs","tea"\]\}'),
]
MAILS = [
    Exchange("POST", "/mails/1", '{"tenant": "ann", "text": "hello"}', "202"),
    Exchange("GET", "/mails/1", "", r'200 .*"receipt":"'),
]


@contextmanager
def workplace(tree: Path) -> Iterator[Processes]:
    """Processes for one program, with a folder and certificates of their own. They include the mock provider that the mail examples call."""
    with Processes() as processes:
        port = processes.port()
        processes.environment.update(XDG_DATA_HOME=processes.folder / "home", PROVIDER_PORT=str(port))
        processes.spawn("provider", [sys.executable, tree / "examples/python/mail/provider.py"])
        processes.until("the provider", lambda: accepts(port))
        yield processes


def _make(processes: Processes, port: int, exchange: Exchange) -> None:
    line = f"{exchange.method} {exchange.target}"
    content_type = "application/json" if exchange.body.startswith("{") else "text/plain"
    headers = [f"Content-Type: {content_type}", f"Idempotency-Key: {uuid.uuid4()}"] if exchange.method == "POST" else []

    def attempt() -> bool:
        response = request(port, exchange.target, headers, exchange.method, exchange.body)
        said = f"{response.status} {response.text}"
        if re.match(exchange.expected, said):
            return True
        # A read may precede the end of a job.
        expect(response.status in UNAVAILABLE or (exchange.method, response.status) == ("GET", 200), f"{line} got `{said}`, not `{exchange.expected}`")
        raise ConnectionError(said)

    processes.until(f"{line} to get `{exchange.expected}`", attempt)


def make_all(name: str, processes: Processes, port: int, exchanges: Sequence[Exchange]) -> None:
    for exchange in exchanges:
        _make(processes, port, exchange)
    print(f"{name} responds as it did", flush=True)
