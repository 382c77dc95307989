"""Tells a client's request from what the proxy itself posts, whichever route it has reached."""

from collections.abc import Callable
from typing import Literal

from ._wire import FunkError

Posted = Literal["timer", "message", "job"]


class Refused(FunkError):
    """The request may not use its entity. The middleware turns this into a response with its status."""


def caller_of(header: Callable[[str], str]) -> str:
    """`header` takes a name in lower case, and returns an empty string for a missing one."""
    return header("funk-caller") or "client"


def check_caller(caller: str, expected: Posted) -> None:
    if caller != expected:
        raise Refused(403, f"this handler accepts only a {expected} that the proxy posts")
