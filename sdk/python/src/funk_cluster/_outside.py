"""Transactions outside a request."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import httpx2

from . import _wire
from ._kind import DEFAULT_KIND, Kind
from ._session import NEW_CURSOR, Session
from ._tasks import spawn
from ._turns import Turn
from ._wire import FunkError, Steps, batches, exchange, post, query


class OutsideSession(Session):
    """Outside a request a URL serves one transaction. This gets a new one for each, all in the epoch of the first."""

    def __init__(self, kind: Kind | None, key: str, is_pipelined: bool = False) -> None:
        super().__init__(key, 0, "")
        self.kind, self.kind_name = kind, kind.name if kind else DEFAULT_KIND
        # A nested transaction would wait for the turn of the one around it.
        self.is_nested = False
        self._is_pipelined = is_pipelined
        self._can_submit = False
        self._turn: Turn | None = None

    def begin(self, epoch: int | None) -> Steps[None]:
        kind = None if self.kind_name == DEFAULT_KIND else self.kind_name
        parameters = query({"key": self.key, "kind": kind, "epoch": epoch, "pipelined": "true" if self._is_pipelined else None})
        try:
            begun = None
            if not self.is_nested:
                self._turn = Turn((self.kind_name, self.key), parameters)
                begun = yield from self._turn.take()
            begun = begun or (yield from post(_wire.secret_url() + parameters)).headers
        except BaseException:
            self._end_turn()
            raise
        self._url, self.epoch = begun["location"], int(begun["funk-epoch"])
        self._can_submit = "funk-cursor" in begun
        if self.cursor == NEW_CURSOR:
            self.cursor = begun.get("funk-cursor", NEW_CURSOR)

    def finish(self, has_succeeded: bool) -> Steps[None]:
        try:
            if has_succeeded:
                yield from self.end("commit")
        finally:
            try:
                with suppress(FunkError):
                    yield from self.end("rollback")
            finally:
                self.close()
                self._end_turn()

    def _end_turn(self) -> None:
        turn, self._turn = self._turn, None
        if turn:
            turn.end()
            if turn.unused:
                _release(turn.unused)

    def _post(self, batch: str) -> Steps[Any]:
        if not self._url:
            yield from self.begin(self.epoch)
        return (yield from super()._post(batch))

    def _end(self, changes: list[str], how: str) -> Steps[None]:
        try:
            if how == "commit" and self._can_submit and self._turn and (successor := self._turn.successor()):
                with self._recording_failure():
                    yield from self._submit(changes, successor)
            elif changes or self._url:
                yield from super()._end(changes, how)
        except FunkError as error:
            # A failed commit or a timeout has already ended the URL.
            if (how, error.status) != ("rollback", 410):
                raise
            self.failure = None
        self._url = ""
        self._end_turn()

    def _submit(self, changes: list[str], successor: Turn) -> Steps[None]:
        """Commits. The same request begins the next transaction, which runs while this one becomes durable."""
        *earlier, last = [*batches(changes)] or ["[]"]
        for batch in earlier:
            yield from self._post(batch)

        def pass_turn(status: int, headers: httpx2.Headers) -> None:
            if "location" in headers and not successor.offer(headers):
                _release(headers)
            if status < 400:
                self._end_turn()

        request = httpx2.Request("POST", f"{self._url}/submit{successor.parameters}", content=last)
        outcome = (yield from exchange(request, pass_turn)).json()
        if outcome["status"] >= 400:
            raise FunkError(outcome["status"], outcome.get("text", "").strip())


def _release(begun: Mapping[str, str]) -> None:
    """Ends a transaction whose task was cancelled while it waited. It would otherwise hold up a restart."""

    async def roll_back() -> None:
        with suppress(FunkError):
            await _wire.arun(post(f"{begun['location']}/rollback"))

    spawn(roll_back())
