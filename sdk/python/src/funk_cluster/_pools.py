"""Gives the work of a `ThreadPoolExecutor` the cause of the handler that submits it, so that its calls take effect once.

A pool copies no context, and its thread cannot tell a handler's work from background work. Only `submit` can, so it is wrapped.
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
        if (origin.session or origin.causes) and not isinstance(pool, isolated):
            function = functools.partial(_running.run_for, origin, function)
        return original(pool, function, *arguments, **keywords)

    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign, assignment]
