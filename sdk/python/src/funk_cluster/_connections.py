"""HTTP/1.1 to the proxy's state listener, for asyncio.

Each WebSocket that tails or saves has a request in flight. HTTPX2's pool visits all connections for each request, which is too slow for
a room of thousands. The proxy is the only peer, so this needs no TLS, redirects or compression.
"""

import asyncio
import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import httpx2

MAX_IDLE_CONNECTIONS = 256
# In seconds, as in HTTPX2.
MAX_IDLE_TIME = 5
RECEIVE_BYTES = 64 << 10
MAX_HEAD_BYTES = 1 << 20
ILLEGAL_IN_HEADER = re.compile(rb"[\r\n\0]")

Address = tuple[str, int | None]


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

    async def read_head(self) -> tuple[int, httpx2.Headers]:
        first, *lines = (await self._read_through(b"\r\n\r\n")).split(b"\r\n")
        fields = (line.partition(b":") for line in lines)
        return int(first.partition(b" ")[2][:3]), httpx2.Headers([(name, value.strip()) for name, _, value in fields])

    async def read_body(self, headers: httpx2.Headers) -> bytes:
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


def _encode(request: httpx2.Request) -> bytes:
    lines = [b"%b %b HTTP/1.1" % (request.method.encode(), request.url.raw_path), *map(b": ".join, request.headers.raw)]
    if any(map(ILLEGAL_IN_HEADER.search, lines)):
        raise ValueError("a header, such as an idempotency key, cannot contain a line break or a zero byte")
    return b"\r\n".join([*lines, b"", request.content])


async def send(request: httpx2.Request, on_head: Callable[[int, httpx2.Headers], None]) -> httpx2.Response:
    """Raises `httpx2.NetworkError`. Cancelling it closes the connection."""
    loop = asyncio.get_running_loop()
    encoded = _encode(request)
    address = request.url.host, request.url.port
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
    except (OSError, ValueError) as error:
        raise httpx2.NetworkError(str(error)) from error
    finally:
        if connection:
            connection.socket.close()
    return httpx2.Response(status, headers=headers, content=body)
