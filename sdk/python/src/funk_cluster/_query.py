"""Indexes, and pages of an index or of the keys of a kind."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypedDict, Unpack, overload
from urllib.parse import quote_from_bytes, unquote_to_bytes

from . import _running, _wire
from ._codec import read
from ._connections import Request
from ._terms import Term, encode, upper_bound
from ._wire import FunkError, Steps, T, body_of, escape, exchange, named, query, unescape

if TYPE_CHECKING:
    from ._kind import Kind

Derive = Callable[[T], Iterable[Term] | None]

MAX_NAME_BYTES = 64
MAX_COUNT = 100_000
MAX_VERSION = 2**32 - 2
# Each with its parameter. None leaves a bound open, but as a term it is an error: a missing value must not match all entities.
TERMS = {"equal": "term", "prefix": "prefix"}
BOUNDS = {"from_": "from", "after": "after", "through": "through", "before": "before"}


class QueryError(FunkError):
    """A query has failed: with 503 while its index is incomplete or the store is unavailable, and with 400 for a wrong cursor or limit."""


class Conditions(TypedDict, total=False):
    """Each narrows a query further. `from_` and `through` are inclusive bounds, and `after` and `before` exclusive ones."""

    equal: Term
    prefix: Term
    from_: Term | None
    after: Term | None
    through: Term | None
    before: Term | None
    reverse: bool
    limit: int
    cursor: str | None


@dataclass(frozen=True)
class Found(Generic[T]):
    """An entry of a page, with the encoded term by which it was found. It has a value if the query has asked for `states`."""

    key: str
    """The entity's key."""
    term: bytes
    """The encoded term that has matched."""
    value: T
    """The entity's durable value, if the query has `states`. If this program cannot read it, as that of a newer version, using it raises the error."""


class UnreadableFound(Found[Any]):
    """Fails only where its value is used, so that one entity cannot fail a whole page."""

    _error: Exception

    def __init__(self, key: str, term: bytes, error: Exception) -> None:
        vars(self).update(key=key, term=term, _error=error)

    def __repr__(self) -> str:
        return f"Found(key={self.key!r}, term={self.term!r}, value=<{self._error!r}>)"

    @property
    def value(self) -> Any:
        raise self._error


@dataclass(frozen=True)
class Page(Generic[T]):
    """Entries by term, and then by key. `next` is the `cursor` of the next page. Continue until it is None, also after a short page."""

    entries: list[Found[T]]
    """The matches."""
    next: str | None
    """The `cursor` of the next page, or None on the last."""

    def keys(self) -> list[str]:
        """The keys of the entries, in order."""
        return [found.key for found in self.entries]


class Index:
    """Finds the entities of a kind by terms that come from their values. Made by `Kind.index`."""

    def __init__(self, kind: "Kind", name: str, derive: Derive[Any], version: int) -> None:
        self._path = named("indexes", name) + query({"version": version})
        if len(name) > MAX_NAME_BYTES:
            raise ValueError(f"the name of an index has at most {MAX_NAME_BYTES} characters, unlike {name!r}")
        if not 1 <= version <= MAX_VERSION:
            raise ValueError(f"the version of the index {name} must be from 1 to {MAX_VERSION}")
        self.kind = kind
        """The kind whose entities it finds."""
        self.name = name
        """The name under which it is stored."""
        self.version = version
        """The version of the function that derives its terms."""
        self._derive = derive

    def __repr__(self) -> str:
        return f"{self.kind}.index({self.name!r})"

    @overload
    async def find(self, *, states: type[T], **conditions: Unpack[Conditions]) -> Page[T]: ...
    @overload
    async def find(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]: ...
    async def find(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]:
        """One page of what is durable, on any node and without a lock. With the kind's model as `states` it has the values too.

        Raises `QueryError`. Code without an entity, such as a route without a key, needs FUNK_STATE_URL_FILE.

        All conditions must hold:

        - `equal`: only this `Term`. None is an error.
        - `prefix`: texts that start with this text, or tuples that start with these items. None is an error.
        - `from_` and `through` are inclusive bounds, and `after` and `before` exclusive ones. None leaves a bound open.

        `reverse` begins with the highest term. `limit` is the size of the page, 100 by default. `cursor` is the `next` of the page before.
        """
        return await _wire.arun(read_page(self.kind, self, states, conditions))

    @overload
    def find_sync(self, *, states: type[T], **conditions: Unpack[Conditions]) -> Page[T]: ...
    @overload
    def find_sync(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]: ...
    def find_sync(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]:
        """Blocks the thread for one page of matches. See `find`."""
        _wire.check_may_block()
        return _wire.run(read_page(self.kind, self, states, conditions))

    async def count(self, *, up_to: int | None = None, **conditions: Unpack[Conditions]) -> int:
        """The number of entries in all pages. It stops at `up_to`, which is at most 100,000. Without that, so many raise `QueryError`."""
        return await _wire.arun(self._count(up_to, conditions))

    def count_sync(self, *, up_to: int | None = None, **conditions: Unpack[Conditions]) -> int:
        """Blocks the thread to count the matches. See `count`."""
        _wire.check_may_block()
        return _wire.run(self._count(up_to, conditions))

    def _count(self, up_to: int | None, conditions: Conditions) -> Steps[int]:
        count = int((yield from _find(self.kind, self, {"count": MAX_COUNT if up_to is None else up_to}, conditions))["count"])
        if up_to is None and count >= MAX_COUNT:
            raise QueryError(400, f"{self} has {MAX_COUNT:,} matches or more; pass `up_to` to stop counting there")
        return count

    def _request(self, value: object, stored: Callable[[], object] | None) -> tuple[str, bytes]:
        """The path and the body that set the terms. If those of the stored value fail too, the index leaves the entity out."""
        try:
            return self._path, self._lines(value)
        except Exception as error:
            try:
                if stored:
                    self._lines(stored())
            except Exception:
                return f"{self._path}&error={escape(f'{type(error).__name__}: {error}'[:256])}", b""
            raise

    def _lines(self, value: object) -> bytes:
        """The body that sets the terms of a value."""
        terms = self._derive(value)
        # Text would become its characters, and a tuple its items.
        if isinstance(terms, str | bytes | tuple) or not isinstance(terms, Iterable | None):
            raise TypeError(f"the function of {self} returned a {type(terms).__name__}; return a list of terms, such as [order.status]")
        return "".join(f"{_escaped(term)}\n" for term in terms or ()).encode()


def _escaped(term: Term) -> str:
    return quote_from_bytes(encode(term), safe="")


def _parameters(conditions: Mapping[str, Any]) -> str:
    if unknown := sorted(conditions.keys() - Conditions.__optional_keys__):
        raise TypeError(f"a query has no condition {unknown[0]}; it takes {', '.join(Conditions.__annotations__)} and states")
    terms = {parameter: conditions[name] for name, parameter in TERMS.items() if name in conditions}
    terms |= {parameter: conditions[name] for name, parameter in BOUNDS.items() if conditions.get(name) is not None}
    terms |= {parameter: upper_bound(terms[parameter]) for parameter in ("after", "through") if parameter in terms}
    return "".join(f"&{parameter}={_escaped(term)}" for parameter, term in terms.items())


def _find(kind: "Kind", index: Index | None, options: Mapping[str, str | int | None], conditions: Conditions) -> Steps[Any]:
    wanted = query(
        {
            "kind": kind.name,
            "index": index.name if index else None,
            "version": index.version if index else None,
            "reverse": "true" if conditions.get("reverse") else None,
            **options,
            "limit": conditions.get("limit"),
            "cursor": conditions.get("cursor"),
        }
    ) + _parameters(conditions)
    try:
        response = yield from _running.from_here(lambda url: exchange(Request("GET", f"{url()}/find{wanted}")))
    except FunkError as error:
        raise QueryError(error.status, error.message) from error
    return response.json()


def read_page(kind: "Kind", index: Index | None, states: Any, conditions: Conditions) -> Steps[Page[Any]]:
    if states is not None:
        kind._check_model(states)

    def found(entry: dict[str, str]) -> Found[Any]:
        key, term = unescape(entry["key"]), unquote_to_bytes(entry["term"])
        try:
            return Found(key, term, read(states, kind._schema.read(states, body_of(entry))) if entry.keys() & {"text", "base64"} else None)
        except Exception as error:
            return UnreadableFound(key, term, error)

    page = yield from _find(kind, index, {"values": None if states is None else "true"}, conditions)
    return Page([*map(found, page["entries"])], page["next"])
