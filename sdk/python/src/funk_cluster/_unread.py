"""The signals and events that a job has left unread (rule W15)."""

import json
from dataclasses import dataclass
from typing import Any

from ._runs import plain_name
from ._session import Session
from ._wire import Steps, body_of, named

# The type of the message with which the proxy hands them back.
UNREAD = "funk.unread"


@dataclass(frozen=True)
class UnreadSignal:
    """A signal or an event that a job has accepted and not read. The handler of `Kind.on_unread` gets it."""

    job: str
    """The name of the job, with its suffix."""
    name: str
    """The name of the signal or event."""
    value: Any
    """Its value as plain JSON, or as bytes if it is no JSON."""


def take_next(session: Session, job: str) -> Steps[UnreadSignal | None]:
    """None if the program has taken them all meanwhile."""
    reply = yield from session.write_now("POST", named("jobs", job) + "/unread?next=true")
    for signal in json.loads(body_of(reply))["signals"]:
        try:
            value = json.loads(body_of(signal))
        except ValueError:
            value = body_of(signal)
        return UnreadSignal(plain_name(job), signal["name"], value)
    return None
