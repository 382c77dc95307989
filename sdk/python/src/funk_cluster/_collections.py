"""Maps and logs. Writes are buffered, so only reads have a synchronous and an asynchronous form."""

import inspect
import json
import math
import random
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Generic

from . import _wire
from ._codec import read
from ._connections import Request
from ._schema import Schema
from ._session import Handle, Session
from ._wire import FunkError, Steps, T, body_of, escape, exchange, named, query, unescape

ALL = sys.maxsize
# In seconds.
WAIT_TIMEOUT = 20
# In seconds: how long the authorisation of a tail's reader lasts. It varies, so that readers do not reconnect together.
MIN_READER_AGE, MAX_READER_AGE = 35, 55

OnGap = Callable[[], object]
Recheck = Callable[[], object]


@dataclass(frozen=True)
class Entry(Generic[T]):
    """An entry of a log. A client that follows the log can continue after `id`."""

    index: int
    """Its position in the log, from 0."""
    id: str
    """The id of its event, which `wait`, `tail` and `Client.follow` take as `after`."""
    value: T
    """What was appended."""


class LogEnded(FunkError):
    """The entity of a log was deleted or has expired, or the proxy cannot rule that out. Or the reader's authorisation has expired, or is older than the entity.

    Authorise the reader again before it continues.
    """


class LogTrimmed(FunkError):
    """A reader has missed entries, because the log was trimmed, cleared or restored. Pass `on_gap` to continue with the oldest entry."""


@dataclass
class Reader:
    """A position in a log."""

    after: str | None
    cursor: str
    on_gap: OnGap | None
    # Otherwise it also ends when its log is cleared.
    follows_entity: bool = True
    # Only a tail has one.
    authorisation: "Authorisation | None" = None


class Authorisation:
    """How long the reader of a tail may continue without a new check."""

    def __init__(self, session: Session, recheck: Recheck | None) -> None:
        self._recheck = recheck
        # A job reads for no client.
        self._expires = math.inf if session.caller == "job" and not recheck else self._next_expiry()

    @staticmethod
    def _next_expiry() -> float:
        return time.monotonic() + random.uniform(MIN_READER_AGE, MAX_READER_AGE)

    def expire(self) -> None:
        self._expires = -math.inf

    def wait_timeout(self) -> float:
        return round(max(0, min(WAIT_TIMEOUT, self._expires - time.monotonic())), 3)

    def _ask(self) -> object:
        if time.monotonic() < self._expires:
            return True
        self._expires = self._next_expiry()
        return self._recheck and self._recheck()

    @staticmethod
    def _require(has_access: object) -> None:
        if not has_access:
            raise LogEnded(410, "the reader has to be authorised again: a tail ends within a minute, or when its entity is created, unless its `recheck` returns true")

    def check(self) -> None:
        if inspect.isawaitable(has_access := self._ask()):
            raise TypeError("the `recheck` of a synchronous tail cannot be `async`")
        self._require(has_access)

    async def acheck(self) -> None:
        has_access = self._ask()
        self._require(await has_access if inspect.isawaitable(has_access) else has_access)


class Collection(Handle, Generic[T]):
    _resource: str

    def __init__(self, session: Session, name: str, model: type[T], is_snapshot: bool = False, schema: Schema | None = None) -> None:
        self._origin, self._name, self._model, self._is_snapshot = session, name, model, is_snapshot
        self._schema = schema or Schema(f"a row of {name}")
        self._path = ("/snapshot" if is_snapshot else "") + named(self._resource, name)

    def clear(self) -> None:
        """Deletes everything in it, at a cost that does not depend on its size."""
        self._write("DELETE", "")
        self._session.codec.forget_below(f"{self._path}/")
        self._session.each_rows(lambda rows: rows.forget_below(f"{self._path}/"))

    def _write(self, method: str, rest: str, body: bytes = b"") -> None:
        if self._is_snapshot:
            raise FunkError(400, "a snapshot cannot be changed; use the entity itself")
        self._session.write(method, self._path + rest, body)

    def _page(self, parameters: dict[str, Any]) -> Steps[Any]:
        [page] = yield from self._session.read(self._path + query(parameters))
        assert page, "a collection that was never written is empty"
        return json.loads(page)


class BaseMap(Collection[T]):
    _resource = "maps"

    def put(self, item: str, value: T) -> None:
        """Stores the value as it is now. A row that was read or put, and then changed, must be put again, or the commit fails."""
        session, row = self._session, self._row(item)
        data = self._schema.write(self._model, session.encode(self._model, value, row), may_revert=row not in session.rows.current)
        self._write("PUT", f"/{escape(item)}", data)
        session.each_rows(lambda rows: rows.note_put(row, value))
        if not session.is_value(value):
            session.rows.watch_written(row, self._name, self._model, value)

    def delete(self, item: str) -> None:
        """Deletes a row, if it exists."""
        self._write("DELETE", f"/{escape(item)}")
        self._session.codec.forget(row := self._row(item))
        self._session.each_rows(lambda rows: rows.forget(row))

    def _row(self, item: str) -> str:
        return f"{self._path}/{escape(item)}"

    def _decode(self, item: str, stored: bytes) -> Any:
        session, row = self._session, self._row(item)
        with session.reading():
            data = self._schema.read(self._model, stored)
            if self._is_snapshot:
                return read(self._model, data)
            value = session.codec.decode(self._model, data, row)
        session.rows.watch(row, self._name, self._model, value)
        if self._schema.revert and self._schema.is_current(stored):
            session.rows.current.add(row)
        return value

    def _get(self, *items: str) -> Steps[list[T | None]]:
        rows = yield from self._session.read(*map(self._row, items))
        return [None if data is None else self._decode(item, data) for item, data in zip(items, rows)]

    def _length(self) -> Steps[int]:
        return int((yield from self._page({"limit": 0}))["length"])

    def _range(self, prefix: str, after: str | None, before: str | None, reverse: bool, limit: int | None) -> Steps[dict[str, T]]:
        limit = ALL if limit is None else limit
        rows: dict[str, T] = {}
        bounds = {"prefix": prefix, "after": after, "before": before, "reverse": str(reverse).lower()}
        # A page ends early at a size limit.
        while len(rows) < limit and (page := (yield from self._page({**bounds, "limit": limit - len(rows)})))["rows"]:
            for row in page["rows"]:
                item = bounds["before" if reverse else "after"] = unescape(row["item"])
                rows[item] = self._decode(item, body_of(row))
            if len(page["rows"]) == page["length"] and not self._is_snapshot:
                break
        return rows


class Map(BaseMap[T]):
    """Rows of an entity, ordered by the UTF-8 of their items."""

    def get(self, item: str) -> T | None:
        """The value of a row, or None."""
        return self._session.run(self._get(item))[0]

    def length(self) -> int:
        """The number of rows."""
        return self._session.run(self._length())

    def range(
        self, *, prefix: str = "", after: str | None = None, before: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> dict[str, T]:
        """All rows between the exclusive bounds, in order, or the first `limit` of them."""
        return self._session.run(self._range(prefix, after, before, reverse, limit))


class AsyncMap(BaseMap[T]):
    """A `Map` whose reads are awaited."""

    async def get(self, item: str) -> T | None:
        """The value of a row, or None."""
        return (await self._session.arun(self._get(item)))[0]

    async def length(self) -> int:
        """The number of rows."""
        return await self._session.arun(self._length())

    async def range(
        self, *, prefix: str = "", after: str | None = None, before: str | None = None, reverse: bool = False, limit: int | None = None
    ) -> dict[str, T]:
        """All rows between the exclusive bounds, in order, or the first `limit` of them."""
        return await self._session.arun(self._range(prefix, after, before, reverse, limit))


class BaseLog(Collection[T]):
    _resource = "logs"

    def append(self, value: T) -> None:
        """Adds an entry at the end. Followers get it once it is durable."""
        self._write("POST", "", self._session.encode(self._model, value))

    def trim(self, before: int) -> None:
        """Deletes the entries with a lower index."""
        self._write("DELETE", f"?before={before:d}")

    def keep_last(self, count: int) -> None:
        """Deletes all but the newest `count` entries."""
        self._write("DELETE", f"?keep={count:d}")

    def _indexes(self) -> Steps[range]:
        page = yield from self._page({"limit": 0})
        return range(page["first"], page["next"])

    def _entries(self, page: Any) -> list[Entry[T]]:
        with self._session.reading():
            return [Entry(entry["index"], entry["id"], read(self._model, body_of(entry))) for entry in page["entries"]]

    def _wait(self, reader: Reader, timeout: float) -> Steps[tuple[list[Entry[T]], OnGap | None]]:
        """Returns the next entries, and `on_gap` if a gap precedes them. A gap may arrive without entries."""
        session = self._session
        session.check_may_wait()
        wanted = query({"key": session.key, "kind": session.kind_name, "log": self._name, "after": reader.after, "timeout": timeout})
        request = Request("GET", f"{session.url_for_others()}/wait{wanted}", headers={"funk-cursor": reader.cursor})
        page = (yield from exchange(request)).json()
        if page.get("ended"):
            ended = LogEnded(410, f"the log {self._name} has ended with its entity")
            # A save on close would revive the entity, or change the next one with its key.
            if session.is_websocket and reader.follows_entity:
                session.failure = session.failure or ended
            raise ended
        # The reader was authorised for a key without an entity.
        if page.get("created") and session.caller != "job":
            if not reader.authorisation:
                raise LogEnded(410, f"the entity of the log {self._name} was created after this reader was authorised; use tail() with `recheck`")
            reader.authorisation.expire()
        entries = self._entries(page)
        reader.cursor = page.get("cursor", reader.cursor)
        reader.after = entries[-1].id if entries else reader.after
        if not page.get("gap"):
            return entries, None
        if not reader.on_gap:
            raise LogTrimmed(410, f"entries of the log {self._name} were deleted before they were read; pass `on_gap` to continue")
        return entries, reader.on_gap

    def _read(self, start: int, limit: int | None) -> Steps[list[Entry[T]]]:
        limit = ALL if limit is None else limit
        entries: list[Entry[T]] = []
        while len(entries) < limit and (page := (yield from self._page({"from": start, "limit": limit - len(entries)})))["entries"]:
            entries += self._entries(page)
            if (start := entries[-1].index + 1) == page["next"]:
                break
        return entries

    def _last(self, count: int, before: int | None) -> Steps[list[Entry[T]]]:
        entries: list[Entry[T]] = []
        while len(entries) < count and (page := (yield from self._page({"last": count - len(entries), "before": before})))["entries"]:
            entries[:0] = self._entries(page)
            if (before := entries[0].index) == page["first"]:
                break
        return entries


class Log(BaseLog[T]):
    """An append-only list of an entity. Reads return the oldest entry first."""

    def read(self, start: int = 0, *, limit: int | None = None) -> list[Entry[T]]:
        """All entries from the index `start`, or the first `limit` of them."""
        return self._session.run(self._read(start, limit))

    def last(self, count: int, *, before: int | None = None) -> list[Entry[T]]:
        """The newest `count` entries, optionally of those below the index `before`."""
        return self._session.run(self._last(count, before))

    def indexes(self) -> range:
        """The indexes that have not been trimmed. The next entry gets `stop`."""
        return self._session.run(self._indexes())

    def wait(self, after: str | None = None, *, timeout: float = WAIT_TIMEOUT, on_gap: OnGap | None = None) -> list[Entry[T]]:
        """The durable entries after the one with this `id`, as soon as there are any, or none after `timeout` seconds (at most 60).

        It takes no lock, and releases none: commit first, or no other request can append.
        It reports an end and a gap as `tail` does, and also raises `LogEnded` if the log of `after` was cleared.
        """
        return self._next(Reader(after, "after" if after else self._session.cursor, on_gap, follows_entity=not after), timeout)

    def tail(self, after: str | None = None, *, on_gap: OnGap | None = None, recheck: Recheck | None = None) -> Iterator[Entry[T]]:
        """Yields each entry after the one with this `id`, once it is durable. Commit first, as for `wait`.

        Raises `LogEnded` when the entity is deleted or expires. Where entries are missing it calls `on_gap()`, or else raises `LogTrimmed`.

        The reader may lose access. So at least once a minute it calls `recheck()`, and raises `LogEnded` unless that returns true.
        Without `recheck` it raises `LogEnded` at that time, except in a job. It does the same when an entity is created at an empty key.
        """
        authorisation = Authorisation(self._session, recheck)
        reader = Reader(after, self._session.cursor, on_gap, authorisation=authorisation)
        while True:
            for entry in self._next(reader, authorisation.wait_timeout()):
                authorisation.check()
                yield entry
            authorisation.check()

    def _next(self, reader: Reader, timeout: float) -> list[Entry[T]]:
        _wire.check_may_block()
        while True:
            entries, on_gap = _wire.run(self._wait(reader, timeout))
            if on_gap:
                on_gap()
            if entries or not on_gap:
                return entries


class AsyncLog(BaseLog[T]):
    """A `Log` whose reads are awaited."""

    async def read(self, start: int = 0, *, limit: int | None = None) -> list[Entry[T]]:
        """All entries from the index `start`, or the first `limit` of them."""
        return await self._session.arun(self._read(start, limit))

    async def last(self, count: int, *, before: int | None = None) -> list[Entry[T]]:
        """The newest `count` entries, optionally of those below the index `before`."""
        return await self._session.arun(self._last(count, before))

    async def indexes(self) -> range:
        """The indexes that have not been trimmed. The next entry gets `stop`."""
        return await self._session.arun(self._indexes())

    async def wait(self, after: str | None = None, *, timeout: float = WAIT_TIMEOUT, on_gap: OnGap | None = None) -> list[Entry[T]]:
        """Waits for the next durable entries, as `Log.wait` does. `on_gap` may be `async`."""
        return await self._next(Reader(after, "after" if after else self._session.cursor, on_gap, follows_entity=not after), timeout)

    async def tail(self, after: str | None = None, *, on_gap: OnGap | None = None, recheck: Recheck | None = None) -> AsyncIterator[Entry[T]]:
        """Yields each durable entry until the entity or the authorisation ends, as `Log.tail` does. `on_gap` and `recheck` may be `async`."""
        authorisation = Authorisation(self._session, recheck)
        reader = Reader(after, self._session.cursor, on_gap, authorisation=authorisation)
        while True:
            for entry in await self._next(reader, authorisation.wait_timeout()):
                await authorisation.acheck()
                yield entry
            await authorisation.acheck()

    async def _next(self, reader: Reader, timeout: float) -> list[Entry[T]]:
        while True:
            entries, on_gap = await _wire.arun(self._wait(reader, timeout))
            if on_gap and inspect.isawaitable(reporting := on_gap()):
                await reporting
            if entries or not on_gap:
                return entries
