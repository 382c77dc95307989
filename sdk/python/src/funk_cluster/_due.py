"""Learns from the proxy which pending steps and waits of an attempt should ask again."""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future

from . import _wire
from ._session import Session
from ._tasks import spawn
from ._wire import FunkError

# Precedes the name of a wait. No step has it in its name.
WAIT = " "


class Due:
    def __init__(self, session: Session, on_change: Callable[[Iterable[str]], None], on_error: Callable[[FunkError], None]) -> None:
        # What the proxy has named, and has not asked again since.
        self.names: set[str] = set()
        # The open waits, each after `WAIT`. The proxy does not say which of them is due, so all ask again.
        self.waits: set[str] = set()
        self.is_closed = False
        self._session, self._on_change, self._on_error = session, on_change, on_error
        self._lock = threading.Lock()
        self._request: Future[None] | None = None

    def watch(self) -> None:
        """Sends a request unless one is in flight. Only `close` cancels it, because the proxy names each operation once."""
        with self._lock:
            if not (self.is_closed or self._request):
                self._request = spawn(self._ask(), self._session.loop)

    async def _ask(self) -> None:
        names: list[str] = []
        try:
            due = await _wire.arun(self._session.read_due())
            names = [*due["steps"], *(self.waits.copy() if due["wait"] else ())]
        except FunkError as error:
            self.is_closed = True
            self._on_error(error)
        with self._lock:
            self.names.update(names)
            self._request = None
        self._on_change(names)

    def close(self) -> None:
        with self._lock:
            self.is_closed = True
            if self._request:
                self._request.cancel()
        self._on_change(())
