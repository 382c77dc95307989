"""Transactions outside a request."""

from contextlib import suppress
from typing import Any

from . import _wire
from ._backlog import MIN_BACKLOG, Group, can_merge, groups, outcome_of
from ._connections import Headers, Request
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
        self._entity = self.kind_name, key
        self._is_pipelined = is_pipelined
        self._turn: Turn | None = None

    def _parameters(self, epoch: int | None) -> str:
        kind = None if self.kind_name == DEFAULT_KIND else self.kind_name
        return query({"key": self.key, "kind": kind, "epoch": epoch, "pipelined": "true" if self._is_pipelined else None})

    def begin(self, epoch: int | None, *, may_defer: bool = False) -> Steps[None]:
        """With `may_defer`, a transaction that could join a group gets its URL only when it needs one."""
        parameters = self._parameters(epoch)
        try:
            begun = None
            if not (self.is_nested or self._turn):
                self._turn = Turn(self._entity, parameters)
                begun = yield from self._turn.take()
            if group := groups.get(self._entity):
                if may_defer and self._turn and not begun and epoch in (None, group.epoch):
                    self.epoch, self.cursor = group.epoch, group.cursor
                    return
                yield from group.finish()
            begun = begun or (yield from post(_wire.secret_url() + parameters)).headers
        except BaseException:
            self._end_turn()
            raise
        self._url, self.epoch = begun["location"], int(begun["funk-epoch"])
        if self.cursor == NEW_CURSOR:
            self.cursor = begun["funk-cursor"]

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
            if how == "commit":
                with self._recording_failure():
                    yield from self._commit(changes)
            elif self._url:
                yield from super()._end(changes, how)
        except FunkError as error:
            # A failed commit or a timeout has already ended the URL.
            if (how, error.status) != ("rollback", 410):
                raise
            self.failure = None
        self._url = ""
        self._end_turn()

    def _commit(self, changes: list[str]) -> Steps[None]:
        if not (changes or self._url) or (yield from self._merge(changes)):
            return
        if not self._url:
            yield from self.begin(self.epoch)
        if self._turn and (successor := self._turn.successor()):
            yield from self._submit(changes, successor)
        else:
            yield from super()._end(changes, "commit")

    def _merge(self, changes: list[str]) -> Steps[bool]:
        """Commits as a member of a group, or else returns False."""
        group = groups.get(self._entity)
        has_backlog = bool(self._turn and self._turn.backlog() >= MIN_BACKLOG)
        if self.is_locked or not (self._turn and (group or has_backlog) and can_merge(changes)):
            return False
        outcome = group.join(changes) if group and group.epoch == self.epoch and not self._url else None
        if not outcome and has_backlog:
            if not self._url:
                yield from self.begin(self.epoch)
            outcome = Group(self._entity, self._url, self._parameters(self.epoch), self.epoch, self.cursor).join(changes)
        if not outcome:
            return False
        self._url = ""
        self._end_turn()
        if error := (yield from outcome_of(outcome)):
            # Each member needs a traceback of its own.
            raise FunkError(error.status, error.message)
        return True

    def _submit(self, changes: list[str], successor: Turn) -> Steps[None]:
        """Commits. The same request begins the next transaction, which runs while this one becomes durable."""
        *earlier, last = [*batches(changes)] or ["[]"]
        for batch in earlier:
            yield from self._post(batch)

        def pass_turn(status: int, headers: Headers) -> None:
            if "location" in headers and not successor.offer(headers):
                _release(headers)
            if status < 400:
                self._end_turn()

        request = Request("POST", f"{self._url}/submit{successor.parameters}", last.encode())
        outcome = (yield from exchange(request, pass_turn)).json()
        if outcome["status"] >= 400:
            raise FunkError(outcome["status"], outcome.get("text", "").strip())


def _release(begun: Headers) -> None:
    """Ends a transaction whose task was cancelled while it waited. It would otherwise hold up a restart."""

    async def roll_back() -> None:
        with suppress(FunkError):
            await _wire.arun(post(f"{begun['location']}/rollback"))

    spawn(roll_back())
