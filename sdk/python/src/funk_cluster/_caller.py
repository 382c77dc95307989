"""Tells a client's request from what the proxy itself posts, whichever route it has reached."""

from collections.abc import Callable
from typing import Literal

from ._wire import FunkError

Posted = Literal["timer", "message", "job"]


class Refused(FunkError):
    """The request may not use its entity. The middleware turns this into a response with its status."""


def caller_of(header: Callable[[str], str]) -> str:
    """`header` takes a name in lower case, and returns an empty string for a missing one."""
    # A proxy before 0.1.2 sets no funk-caller, and passes on a client's. But every proxy adds itself to the Via of clients alone.
    if any(hop.split()[1:2] == ["funk"] for hop in header("via").split(",")):
        return "client"
    return header("funk-caller") or next((name for name in ("timer", "job") if header(f"funk-{name}")), "message")


def check_caller(caller: str, expected: Posted) -> None:
    if caller != expected:
        raise Refused(403, f"this handler accepts only a {expected} that the proxy posts")
