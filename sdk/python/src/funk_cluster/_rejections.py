"""Which exceptions reject a message for good, and what its sender is told."""

import traceback
from dataclasses import dataclass
from typing import Any

from ._frameworks import with_status
from ._keys import InvalidKey
from ._messages import Envelope
from ._wire import FunkError, body_of, unescape

# The type of the message with which the proxy tells the sender.
NOTICE = "funk.rejected"
# These ask for a retry.
TRANSIENT_STATUSES = (408, 425, 429)


@dataclass(frozen=True)
class Rejection:
    """Which entity has rejected a message, and why. A handler of `Kind.on_rejected` gets it."""

    kind: str
    """The name of the receiver's kind."""
    key: str
    """The receiver's key."""
    status: int
    """The status that its handler has raised."""
    reason: str
    """The text of that error."""


class Rejected(FunkError):
    """The handler of a message has rejected it."""


class SignalRefused(FunkError):
    """A job has not accepted a signal, and its sender has dropped that result."""


def own_error(error: Exception) -> FunkError | None:
    """The status that the program has raised, here or in a handler that it has called. None for the errors of the SDK and the proxy."""
    if isinstance(error, ExceptionGroup):
        members = [own_error(member) for member in error.exceptions]
        return members[0] if all(members) else None
    # No retry cures an invalid key or a refused signal.
    if isinstance(error, FunkError) and not (error.is_handled or isinstance(error, InvalidKey | SignalRefused)):
        # The program and the SDK raise the same class.
        packages = [frame.f_globals.get("__package__") for frame, _ in traceback.walk_tb(error.__traceback__)]
        if packages[-1:] == [__package__]:
            return None
    return with_status(error)


def is_final(status: int) -> bool:
    return 400 <= status < 500 and status not in TRANSIENT_STATUSES


def open_notice(notice: Envelope) -> tuple[Envelope, Rejection]:
    """The rejected message, and its rejection."""
    data = notice.open(Any)
    return Envelope(body_of(data)), Rejection(data["kind"], unescape(data["key"]), data["status"], data["reason"])
