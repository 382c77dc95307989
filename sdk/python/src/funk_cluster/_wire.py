"""The syntax and the transport of the state protocol.

All logic is written once, as `Steps`: a generator that yields requests and receives their responses. `run` and `arun` do the I/O.
"""

import asyncio
import base64
import concurrent.futures
import functools
import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, unquote

import httpx2

from . import _connections
from ._connections import Headers, Request, Response


@dataclass(frozen=True)
class Pause:
    """A step that waits, for less time if `until` completes."""

    seconds: float
    until: concurrent.futures.Future[Any] | None = None


@dataclass(frozen=True)
class Exchange:
    """A step that sends a request. `on_head` gets the status and the headers before the body has arrived."""

    request: Request
    on_head: Callable[[int, Headers], None]


T = TypeVar("T")
Step = Exchange | Pause
Steps = Generator[Step, Any, T]

MAX_BATCH_BYTES = 2 << 20
MAX_BATCH_OPERATIONS = 4096
MAX_NAME_BYTES = 128
# With this status a job uses up no attempt, because another version of the program may be able to run it.
EXCUSED = 501
# Tells the proxy's 410 from that of a handler.
EXPIRED_URL = "state URL has expired"
# With a limit on connections, calls that wait for a lock would starve its holder. The proxy limits their number and their time.
LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=64)


class FunkError(Exception):
    """A use of the state has failed. `status` is the proxy's HTTP status, or the one that it would have given.

    A handler raises it to reject a call or a message. `is_handled` says that the handler of a call has done so.
    """

    is_handled = False
    """Whether the handler of a call has raised it, so that the call has changed nothing."""
    is_json = False
    """Whether `message` is JSON, which `detail` decodes."""

    def __init__(self, status: int, message: str, *, is_handled: bool = False, is_json: bool = False) -> None:
        super().__init__(status, message)
        self.status = status
        """The HTTP status."""
        self.message = message
        """The reason, as text."""
        self.is_handled = is_handled
        self.is_json = is_json

    @property
    def detail(self) -> Any:
        """The message, decoded if `is_json`: the `detail` of the `HTTPException` that the handler of a call has raised."""
        try:
            return json.loads(self.message) if self.is_json else self.message
        except ValueError:
            return self.message

    def __str__(self) -> str:
        return f"{self.message} ({self.status})"


def is_expired(error: FunkError) -> bool:
    return error.status == 410 and EXPIRED_URL in error.message and not error.is_handled


def escape(text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"a key or an item must be a str, not {type(text).__name__}")
    return quote(text, safe="", errors="surrogateescape")


def unescape(text: str) -> str:
    return unquote(text, errors="surrogateescape")


def named(resource: str, name: str) -> str:
    """The proxy does not decode names, so one with a separator would address something else."""
    if not re.fullmatch(r"[!-~]+", name) or "/" in name or "?" in name:
        raise ValueError(f"a name must be visible ASCII without '/' and '?', not {name!r}")
    return f"/{resource}/{name}"


def new_name(resource: str, name: str) -> str:
    """The path of a timer, job or signal that is being set."""
    if len(name) > MAX_NAME_BYTES:
        raise FunkError(413, f"a name has at most {MAX_NAME_BYTES} characters, but {name[:40]!r}... has {len(name)}")
    return named(resource, name)


def query(parameters: Mapping[str, str | float | None]) -> str:
    return "?" + "&".join(f"{name}={escape(str(value))}" for name, value in parameters.items() if value is not None)


def operation(method: str, path: str, body: bytes = b"") -> str:
    """An element of a batch, in ASCII."""
    content = f',"base64":"{base64.b64encode(body).decode()}"' if body else ""
    return f'{{"method":"{method}","path":{json.dumps(path)}{content}}}'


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


def secret_url() -> str:
    try:
        # Each start of the proxy writes a new secret.
        return Path(os.environ["FUNK_STATE_URL_FILE"]).read_text().strip()
    except (KeyError, OSError) as error:
        text = "FUNK_STATE_URL_FILE must name the file of a running `funk proxy --state-url-file`; in a test, use the fixture `funk`"
        raise FunkError(503, text) from error


def required_secret_url() -> str:
    # Not 503, which is retried.
    if "FUNK_STATE_URL_FILE" not in os.environ:
        raise FunkError(500, "this needs FUNK_STATE_URL_FILE, which `funk dev` sets; in a test, use the fixture `funk`")
    return secret_url()


def post(url: str, content: str = "") -> Steps[Response]:
    return exchange(Request("POST", url, content.encode()))


def exchange(request: Request, on_head: Callable[[int, Headers], None] = lambda *_: None) -> Steps[Response]:
    try:
        response: Response = yield Exchange(request, on_head)
    except (httpx2.TransportError, OSError) as error:
        raise FunkError(502, f"the connection to the proxy failed, and a commit may have succeeded: {error!r}") from error
    if response.status >= 300:
        text, is_json = response.content.decode(errors="replace").strip(), response.headers.get("content-type") == "application/json"
        raise FunkError(response.status, text, is_handled="funk-handled" in response.headers, is_json=is_json)
    return response


# Unlike a client, a bare transport neither obeys HTTP_PROXY nor logs the secret URLs.
@functools.lru_cache(maxsize=1)
def _transport(_process: int) -> httpx2.HTTPTransport:
    """A forked worker must not share its parent's connections."""
    return httpx2.HTTPTransport(limits=LIMITS, trust_env=False)


def is_in_event_loop() -> bool:
    return asyncio._get_running_loop() is not None


def check_may_block() -> None:
    if is_in_event_loop():
        raise RuntimeError("this call would block the event loop, and with it the holder of the lock; use its async form")


def _perform(step: Step) -> Response | None:
    if isinstance(step, Exchange):
        request = httpx2.Request(step.request.method, step.request.url, content=step.request.content, headers=step.request.encoded_headers())
        response = _transport(os.getpid()).handle_request(request)
        step.on_head(response.status_code, response.headers)
        return Response(response.status_code, response.headers, response.read())
    if step.until:
        concurrent.futures.wait([step.until], step.seconds)
    else:
        time.sleep(step.seconds)
    return None


async def _aperform(step: Step) -> Response | None:
    if isinstance(step, Exchange):
        return await _connections.send(step.request, step.on_head)
    if step.until:
        await asyncio.wait([asyncio.wrap_future(step.until)], timeout=step.seconds)
    else:
        await asyncio.sleep(step.seconds)
    return None


def run(steps: Steps[T]) -> T:
    try:
        request = next(steps)
        while True:
            try:
                response = _perform(request)
            except BaseException as error:
                request = steps.throw(error)
            else:
                request = steps.send(response)
    except StopIteration as stop:
        result: T = stop.value
        return result


async def arun(steps: Steps[T], perform: Callable[[Step], Awaitable[Response | None]] | None = None) -> T:
    try:
        request = next(steps)
        while True:
            try:
                response = await (perform or _aperform)(request)
            except BaseException as error:
                request = steps.throw(error)
            else:
                request = steps.send(response)
    except StopIteration as stop:
        result: T = stop.value
        return result


def _end_of(task: asyncio.Task[Any]) -> asyncio.Future[None]:
    """Cancelling it leaves the task alone. Each step of a job needs one, and `asyncio.wait` costs more."""
    ended = task.get_loop().create_future()
    task.add_done_callback(lambda _: None if ended.done() else ended.set_result(None))
    return ended


async def arun_whole(steps: Steps[T], may_cut_off: Callable[[], bool]) -> T:
    """Runs all steps before it raises a cancellation, unless `may_cut_off`."""
    cancellation: asyncio.CancelledError | None = None

    async def perform(step: Step) -> Response | None:
        nonlocal cancellation
        task = asyncio.create_task(_aperform(step))
        while not task.done():
            try:
                await _end_of(task)
            except asyncio.CancelledError as error:
                cancellation = error
                if may_cut_off():
                    task.cancel()
        return task.result()

    try:
        return await arun(steps, perform)
    finally:
        if cancellation:
            raise cancellation
