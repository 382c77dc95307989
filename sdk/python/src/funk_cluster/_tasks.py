"""Work that outlives a response, and the cancellation of jobs."""

import asyncio
import contextvars
import functools
import logging
import os
import signal
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from types import FrameType
from typing import Any

from ._errors import as_exception
from ._wire import T, is_in_event_loop

logger = logging.getLogger("funk_cluster")

# An event loop holds its tasks only weakly.
_spawned: set[Future[Any] | asyncio.Task[Any]] = set()
_loop_lock = threading.Lock()


@functools.lru_cache(maxsize=1)
def _own_loop(_process: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="funk_cluster", daemon=True).start()
    return loop


def spawn(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None) -> Future[T]:
    """Runs on `loop`, or on the running one, or under WSGI on the SDK's own."""
    with _loop_lock:
        loop = loop or (asyncio.get_running_loop() if is_in_event_loop() else _own_loop(os.getpid()))
    future = asyncio.run_coroutine_threadsafe(work, loop)
    _spawned.add(future)
    future.add_done_callback(_spawned.discard)
    return future


def cancel_and_abandon(task: asyncio.Task[Any]) -> None:
    """Lets the task end by itself. Its exception is not logged."""

    def forget(_: object) -> None:
        _spawned.discard(task)
        if not task.cancelled():
            task.exception()

    task.cancel()
    _spawned.add(task)
    task.add_done_callback(forget)


def start_thread(function: Callable[..., T], *arguments: Any) -> Future[T]:
    """Not in a pool, whose threads could all be waiting for the lock of a handler that has none. The proxy limits their number."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        except BaseException as error:
            future.set_exception(as_exception("the handler", error))

    threading.Thread(target=contextvars.copy_context().run, args=(run,), daemon=True).start()
    return future


async def in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Raises the function's own exception. A future of asyncio would replace a `TimeoutError` by a new one, and rejects `StopIteration`."""
    ended: Future[None] = Future()
    ended.set_running_or_notify_cancel()
    outcome = start_thread(function, *arguments)
    outcome.add_done_callback(lambda _: ended.set_result(None))
    await asyncio.wrap_future(ended)
    return outcome.result()


class Shutdown:
    """Precedes the server's own handler of a signal. Servers wait for their requests before they notify the application."""

    has_begun = False
    listeners: set[Callable[[], object]] = set()

    def __init__(self, previous: Callable[[int, FrameType | None], object]) -> None:
        self._previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        Shutdown.has_begun = True
        for listener in [*Shutdown.listeners]:
            listener()
        self._previous(number, frame)

    @staticmethod
    def watch() -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        for number in (signal.SIGTERM, signal.SIGINT):
            # Without a handler the signal ends the process, and its jobs with it.
            if callable(previous := signal.getsignal(number)) and not isinstance(previous, Shutdown):
                Shutdown.has_begun = False
                signal.signal(number, Shutdown(previous))


async def until_stopped(job: Coroutine[Any, Any, T], gone: Coroutine[Any, Any, object], on_stop: Callable[[], None]) -> T | None:
    """Runs a job. Cancels it and returns None once the proxy is `gone`, or the program shuts down."""
    Shutdown.watch()
    stopping = asyncio.Event()
    listener = functools.partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set)
    Shutdown.listeners.add(listener)
    task, watchers = asyncio.create_task(job), [asyncio.create_task(gone), asyncio.create_task(stopping.wait())]
    try:
        if not Shutdown.has_begun:
            await asyncio.wait([task, *watchers], return_when=asyncio.FIRST_COMPLETED)
    finally:
        Shutdown.listeners.discard(listener)
        for watcher in watchers:
            watcher.cancel()
        if not task.done():
            on_stop()
            task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()
