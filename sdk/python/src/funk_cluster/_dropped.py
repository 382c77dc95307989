"""Tells whether a caller drops a result, as Rust's `must_use` does.

A result that noticed its own use could not be a `bool`, so `is False` and JSON would break. The caller's bytecode shows the same.
"""

import dis
import functools
from itertools import dropwhile
from types import CodeType, FrameType

# The instructions of an `await`, in all supported versions of Python.
AWAITING = ("SEND", "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "CLEANUP_THROW", "END_SEND")


def is_result_dropped(call: FrameType, *, is_awaited: bool) -> bool:
    """Whether the running call with this frame is a statement by itself. False if that cannot be told."""
    caller = call.f_back
    return caller is not None and _is_dropped(caller.f_code, caller.f_lasti, is_awaited)


@functools.lru_cache(maxsize=256)
def _is_dropped(code: CodeType, offset: int, is_awaited: bool) -> bool:
    instructions = [*dis.get_instructions(code)]
    *_, running = (one.opname for one in instructions if one.offset <= offset)
    # The event loop calls the coroutine of a task, and the task keeps its result.
    if is_awaited and running not in AWAITING:
        return False
    following = (one.opname for one in instructions if one.offset > offset)
    return next(dropwhile(lambda name: is_awaited and name in AWAITING, following), None) == "POP_TOP"
