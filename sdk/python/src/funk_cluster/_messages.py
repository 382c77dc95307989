"""Messages and replies that carry the name of their type, and calls of other entities."""

import json
import random
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from types import NoneType, UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin
from weakref import WeakKeyDictionary

import httpx2
from pydantic import PydanticUserError
from pydantic_core import to_json

from . import _running
from ._codec import Codec, load, shape
from ._schema import Migrate, Schema
from ._wire import FunkError, Pause, Steps, exchange, query

C = TypeVar("C", bound=type)

RETRIED_STATUSES = (502, 503, 504)
# In seconds. Less than the default --lock-timeout, because the caller may hold a lock.
CALL_RETRY_TIMEOUT = 20
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0

_schemas: WeakKeyDictionary[type, Schema] = WeakKeyDictionary()


class CallError(FunkError):
    """A call has failed, or its handler has raised a `FunkError`. After 502, 503 or 504 it may have taken effect."""


def message(name: str | None = None, *, version: int = 1, migrate: Migrate | None = None) -> Callable[[C], C]:
    """Sets the name and version under which a class is sent. By default they are the name of the class, and 1."""

    def register(model: C) -> C:
        _schemas[model] = Schema(name or model.__name__, version, migrate)
        return model

    return register


def schema_of(model: type) -> Schema:
    return _schemas.get(model) or Schema(model.__name__)


def members(model: Any) -> tuple[Any, ...]:
    """The members of a union, or else the model itself."""
    model = get_args(model)[0] if get_origin(model) is Annotated else model
    return get_args(model) if get_origin(model) in (Union, UnionType) else (model,)


def look_alikes(model: Any) -> tuple[Any, Any] | None:
    """Two members of a union that accept the same JSON."""
    for first, second in combinations(members(model), 2):
        with suppress(PydanticUserError):
            if shape(first) == shape(second):
                return first, second
    return None


def _check_distinct(model: Any) -> None:
    """For data without the name of its type, such as the elements of a list."""
    if pair := look_alikes(model):
        raise FunkError(500, f"a {pair[1]} in the reply would arrive as a {pair[0]}, which has the same fields; give them a `Literal` field")
    for argument in get_args(model):
        _check_distinct(argument)


def pack(value: object) -> bytes:
    if isinstance(value, bytes):
        raise TypeError("messages and replies are JSON; encode bytes as text, or put them in a model")
    schema, data = schema_of(type(value)), Codec().encode(type(value), value, is_strict=True)
    return b'{"type":%b,"version":%d,"data":%b}' % (to_json(schema.name), schema.version, data)


def pack_reply(value: object) -> bytes:
    """A container does not know the types of its elements, so only the caller can check them."""
    return b'{"data":%b}' % to_json(value) if isinstance(value, list | tuple | set | frozenset | dict) else pack(value)


class Envelope:
    def __init__(self, body: bytes) -> None:
        try:
            fields = json.loads(body)
            self.type, self._version = fields.get("type"), int(fields.get("version", 1))
            # In TypeScript, a message without fields has no data.
            self._data = to_json(fields.get("data", {}) if self.type else fields["data"])
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise FunkError(500, "the message names no type; send it with `entity.send(kind, key, message)`") from error

    def open(self, model: Any) -> Any:
        for member in members(model):
            if isinstance(member, type) and (schema := schema_of(member)).name == self.type:
                return load(member, schema.upgrade(self._version, self._data))
        # Another class may have the same fields, and would be taken for the expected one.
        if self.type and all(member is NoneType or _is_model(member) for member in members(model)):
            raise FunkError(500, f"the reply is a {self.type}, but the caller expects {model}")
        _check_distinct(model)
        return load(model, self._data)


def _is_model(model: Any) -> bool:
    return hasattr(model, "__pydantic_fields__") or hasattr(model, "__dataclass_fields__")


def call(url: Callable[[], str], kind: str, key: str, body: bytes, reply: Any, idempotency_key: str | None) -> Steps[Any]:
    """`url` returns a state URL or the secret one, which a restart of the proxy replaces."""
    headers = {"idempotency-key": idempotency_key or str(uuid.uuid4()), **_running.trace_headers()}
    deadline, backoff = time.monotonic() + CALL_RETRY_TIMEOUT, MIN_BACKOFF
    while True:
        try:
            target = f"{url()}/call{query({'key': key, 'kind': kind})}"
            response = yield from exchange(httpx2.Request("POST", target, content=body, headers=headers))
            break
        except FunkError as error:
            if error.status not in RETRIED_STATUSES or time.monotonic() >= deadline:
                raise CallError(error.status, error.message) from error
        backoff = min(2 * backoff, MAX_BACKOFF)
        yield Pause(random.uniform(backoff / 2, backoff))
    if reply is None:
        return None
    return Envelope(response.content).open(reply) if response.content else load(reply, b"null")
