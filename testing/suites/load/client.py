"""An asynchronous HTTP client, and load that does not wait for responses."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field


@dataclass
class Response:
    """The status is 0 if there was none in time."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    begun: float = 0
    seconds: float = 0


async def read(reader: asyncio.StreamReader) -> tuple[list[str], dict[str, str], bytes]:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return first.split(), headers, await reader.readexactly(int(headers.get("content-length", 0)))


async def request(port: int, method: str, path: str, body: bytes = b"", timeout: float = 35, fields: str = "") -> Response:
    begun = time.monotonic()
    with contextlib.suppress(OSError, EOFError):
        async with asyncio.timeout(timeout):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{fields}Content-Length: {len(body)}\r\n\r\n".encode() + body)
                first, headers, body = await read(reader)
                return Response(int(first[1]), headers, body, begun, time.monotonic() - begun)
    return Response(begun=begun, seconds=time.monotonic() - begun)


async def offer(rate: float, seconds: float, send: Callable[[int], Awaitable[Response]], delay: float = 0) -> list[tuple[float, Response]]:
    """Returns the responses, each with the second at which its request was due."""
    start, tasks = time.monotonic() + delay, []
    for number in range(round(rate * seconds)):
        await asyncio.sleep(start + number / rate - time.monotonic())
        tasks.append(asyncio.ensure_future(send(number)))
    return [(number / rate, await task) for number, task in enumerate(tasks)]


def percentile(values: list[float], percent: int) -> float:
    return sorted(values)[len(values) * percent // 100] if values else float("nan")


def latency_ms(responses: list[Response], percent: int) -> float:
    return percentile([1000 * response.seconds for response in responses], percent)


def failures(responses: list[Response]) -> int:
    return sum(response.status != 200 for response in responses)
