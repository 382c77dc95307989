"""Runs the mock provider of the examples."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from ..client import accepts, request
from ..processes import Processes
from ..project import ROOT
from .calls import Call


class Provider:
    def __init__(self, port: int) -> None:
        self.port = port
        self.variables = {"PROVIDER_PORT": str(port)}

    def calls(self) -> list[Call]:
        return [Call(**call) for call in json.loads(request(self.port, "/calls").text)]

    def set_delay(self, seconds: float) -> None:
        request(self.port, "/delay", method="PUT", body=str(seconds))

    def count_steps(self) -> int:
        return len({call.id for call in self.calls()})


@contextmanager
def running_provider() -> Iterator[Provider]:
    with Processes() as processes:
        provider = Provider(processes.port())
        processes.spawn("provider", [sys.executable, ROOT / "examples/python/mail/provider.py"], provider.variables)
        processes.until("the provider", lambda: accepts(provider.port))
        yield provider
