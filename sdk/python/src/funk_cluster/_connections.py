"""HTTP/1.1 to the proxy's state listener, for asyncio.

Each WebSocket that tails or saves has a request in flight. HTTPX2's pool visits all connections for each request, which is too slow for
a room of thousands. The proxy is the only peer, so this needs no TLS, redirects or compression.
"""

import asyncio
import json
import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

MAX_IDLE_CONNECTIONS = 256
# In seconds, as in HTTPX2.
MAX_IDLE_TIME = 5
RECEIVE_BYTES = 64 << 10
MAX_HEAD_BYTES = 1 << 20
ILLEGAL_IN_HEADER = re.compile(r"[\0-\x08\n-\x1f\x7f]")

Address = tuple[str, int]
# With names in lower case.
Headers = Mapping[str, str]


@dataclass
class Request:
    method: str
    # Percent-encoded.
    url: str = field(repr=False)
    content: bytes = b""
    headers: Headers = field(default_factory=dict)

    def encoded_headers(self) -> list[tuple[bytes, bytes]]:
        """What both HTTP clients send. In HTTP, spaces around a value are no part of it."""
        if any(map(ILLEGAL_IN_HEADER.search, self.headers.values())):
            raise ValueError("a header, such as an idempotency key, cannot contain a line break or another control character")
        return [(name.encode(), value.strip(" \t").encode()) for name, value in self.headers.items()]


@dataclass
class Response:
    status: int
    headers: Headers
    content: bytes

    def json(self) -> Any:
        return json.loads(self.content)


class Connection:
    def __init__(self, address: Address) -> None:
        self.address = address
        self.idle_since = 0.0
        self.socket = socket.socket()
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = bytearray()

    def is_usable(self) -> bool:
        """An idle connection has nothing to read, unless the proxy has closed it."""
        try:
            self.socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError) and time.monotonic() < self.idle_since + MAX_IDLE_TIME
        return False

    async def read_head(self) -> tuple[int, Headers]:
        first, *lines = (await self._read_through(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        fields = (line.partition(":") for line in lines)
        return int(first.partition(" ")[2][:3]), {name.lower(): value.strip() for name, _, value in fields}

    async def read_body(self, headers: Headers) -> bytes:
        if "transfer-encoding" not in headers:
            return await self._read(int(headers.get("content-length", 0)))
        chunks = []
        while size := int(await self._read_through(b"\r\n"), 16):
            chunks.append(await self._read(size))
            await self._read_through(b"\r\n")
        # Trailers.
        while await self._read_through(b"\r\n"):
            pass
        return b"".join(chunks)

    async def _receive(self) -> None:
        if not (data := await asyncio.get_running_loop().sock_recv(self.socket, RECEIVE_BYTES)):
            raise ConnectionError("the proxy has closed the connection")
        self._received += data

    async def _read(self, count: int) -> bytes:
        while len(self._received) < count:
            await self._receive()
        data = bytes(self._received[:count])
        del self._received[:count]
        return data

    async def _read_through(self, separator: bytes) -> bytes:
        while (end := self._received.find(separator)) < 0:
            if len(self._received) > MAX_HEAD_BYTES:
                raise ValueError("the head of the response is too long")
            await self._receive()
        return (await self._read(end + len(separator)))[:end]


# The newest last. All threads and event loops share them, but a forked worker must not use its parent's.
_idle: deque[Connection] = deque()
os.register_at_fork(after_in_child=_idle.clear)


def _take_idle(address: Address) -> Connection | None:
    with suppress(IndexError):
        while connection := _idle.pop():
            if connection.address == address and connection.is_usable():
                return connection
            connection.socket.close()
    return None


def _encode(request: Request) -> tuple[Address, bytes]:
    authority, _, path = request.url.removeprefix("http://").partition("/")
    host, _, port = authority.partition(":")
    start = f"{request.method} /{path} HTTP/1.1\r\nhost: {authority}\r\ncontent-length: {len(request.content)}"
    if ILLEGAL_IN_HEADER.search(request.url):
        raise ValueError("the proxy's URL contains a line break or another control character")
    return (host, int(port)), b"\r\n".join([start.encode(), *map(b": ".join, request.encoded_headers()), b"", request.content])


async def send(request: Request, on_head: Callable[[int, Headers], None]) -> Response:
    """Raises `OSError`. Cancelling it closes the connection."""
    loop = asyncio.get_running_loop()
    address, encoded = _encode(request)
    connection = _take_idle(address)
    try:
        if not connection:
            connection = Connection(address)
            await loop.sock_connect(connection.socket, address)
        # The proxy may respond to a body that is too large before it has read it.
        with suppress(ConnectionError):
            await loop.sock_sendall(connection.socket, encoded)
        status, headers = await connection.read_head()
        on_head(status, headers)
        body = b"" if status in (204, 304) else await connection.read_body(headers)
        # After an error the proxy may not have read the whole request.
        if status < 400 and headers.get("connection") != "close" and len(_idle) < MAX_IDLE_CONNECTIONS:
            connection.idle_since = time.monotonic()
            _idle.append(connection)
            connection = None
    except ValueError as error:
        raise ConnectionError("the response is malformed") from error
    finally:
        if connection:
            connection.socket.close()
    return Response(status, headers, body)
