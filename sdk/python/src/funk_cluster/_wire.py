"""The syntax and the transport of the state protocol.

All logic is written once, as `Steps`: a generator that yields requests and receives their responses. `run` and `arun` do the I/O.
"""

import asyncio
import base64
import functools
import json
import os
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, TypeVar
from urllib.parse import quote, unquote

import httpx2

T = TypeVar("T")
Steps = Generator[httpx2.Request, httpx2.Response, T]

MAX_BATCH_BYTES = 2 << 20
MAX_BATCH_OPERATIONS = 4096
# With a limit on connections, calls that wait for a lock would starve its holder. The proxy limits their number and their time.
LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=64)


class FunkError(Exception):
    """A use of the state has failed. `status` is the proxy's HTTP status, or the one that it would have given."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(status, message)
        self.status = status
        self.message = message

    def __str__(self) -> str:
        return f"{self.message} ({self.status})"


def escape(text: str) -> str:
    return quote(text, safe="", errors="surrogateescape")


def unescape(text: str) -> str:
    return unquote(text, errors="surrogateescape")


def named(resource: str, name: str) -> str:
    """The proxy does not decode names, so one with a separator would address something else."""
    if not re.fullmatch(r"[!-~]+", name) or "/" in name or "?" in name:
        raise ValueError(f"a name must be visible ASCII without '/' and '?', not {name!r}")
    return f"/{resource}/{name}"


def query(parameters: Mapping[str, str | float | None]) -> str:
    return "?" + "&".join(f"{name}={escape(str(value))}" for name, value in parameters.items() if value is not None)


def operation(method: str, path: str, body: bytes = b"") -> str:
    """An element of a batch, in ASCII."""
    content = {"base64": base64.b64encode(body).decode()} if body else {}
    return json.dumps({"method": method, "path": path, **content}, separators=(",", ":"))


def batches(operations: Sequence[str]) -> Iterator[str]:
    start, size = 0, 1
    for index, text in enumerate(operations):
        if index > start and (size + len(text) >= MAX_BATCH_BYTES or index - start == MAX_BATCH_OPERATIONS):
            yield f"[{','.join(operations[start:index])}]"
            start, size = index, 1
        size += len(text) + 1
    if operations:
        yield f"[{','.join(operations[start:])}]"


def body_of(reply: Mapping[str, Any]) -> bytes:
    return str.encode(reply["text"]) if "text" in reply else base64.b64decode(reply["base64"])


def post(url: str, content: str = "") -> Steps[httpx2.Response]:
    try:
        response = yield httpx2.Request("POST", url, content=content)
    except httpx2.TransportError as error:
        raise FunkError(502, f"the connection to the proxy failed, and a commit may have succeeded: {error!r}") from error
    if not response.is_success:
        raise FunkError(response.status_code, response.text.strip())
    return response


# Unlike a client, a bare transport neither obeys HTTP_PROXY nor logs the secret URLs.
@functools.lru_cache(maxsize=1)
def _transport(_process: int) -> httpx2.HTTPTransport:
    """A forked worker must not share its parent's connections."""
    return httpx2.HTTPTransport(limits=LIMITS, trust_env=False)


@functools.lru_cache(maxsize=16)
def _async_transport(_loop: asyncio.AbstractEventLoop) -> httpx2.AsyncHTTPTransport:
    return httpx2.AsyncHTTPTransport(limits=LIMITS, trust_env=False)


def run(steps: Steps[T]) -> T:
    try:
        request = next(steps)
        while True:
            try:
                response = _transport(os.getpid()).handle_request(request)
                response.read()
            except BaseException as error:
                request = steps.throw(error)
            else:
                request = steps.send(response)
    except StopIteration as stop:
        result: T = stop.value
        return result


async def arun(steps: Steps[T]) -> T:
    try:
        request = next(steps)
        while True:
            try:
                response = await _async_transport(asyncio.get_running_loop()).handle_async_request(request)
                await response.aread()
            except BaseException as error:
                request = steps.throw(error)
            else:
                request = steps.send(response)
    except StopIteration as stop:
        result: T = stop.value
        return result
