"""Gives the work of a `ThreadPoolExecutor` the cause of the handler that submits it, so that its calls take effect once.

A pool copies no context, and its thread cannot tell a handler's work from background work. Only `submit` can, so it is wrapped.
It also tells a job or a try of the work that it submits.
"""

import concurrent.futures
import functools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from . import _running


@functools.cache
def pass_on_causes() -> None:
    original: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    # This subclass pickles its work.
    isolated = getattr(concurrent.futures, "InterpreterPoolExecutor", None) or ()

    @functools.wraps(original)
    def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        origin = _running.origin()
        if not (origin.session or origin.causes) or isinstance(pool, isolated):
            return original(pool, function, *arguments, **keywords)
        function = functools.partial(_running.run_for, origin, function)
        if not ((own := origin.step or origin.session) and (forks := own.forks)):
            return original(pool, function, *arguments, **keywords)
        work = forks.new_work()
        forks.note_submitted(future := original(pool, work.run, function, *arguments, **keywords), work)
        return future

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign, assignment]
