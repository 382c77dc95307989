"""Messages and replies that carry the name of their type."""

import base64
import functools
import json
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from types import NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, Generic, Self, TypeVar, Union, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

from pydantic import PydanticUserError
from pydantic_core import to_json

from ._codec import Codec, load, read_whole, shape
from ._json import parse, serialize
from ._objects import sort_sets
from ._schema import Migrate, Revert, Schema
from ._tasks import logger
from ._typing import R, signature_of
from ._wire import FunkError, body_of

C = TypeVar("C", bound=type)

_schemas: WeakKeyDictionary[type, Schema] = WeakKeyDictionary()


class Call(Generic[R]):
    """The base of a message that declares its reply: `class Reserve(Call[bool])`, as a dataclass or after `BaseModel`.

    `call` returns that type, and type checkers require it of the handler. Such a message can also be sent.
    """

    __slots__ = ()

    def _with_reply(self, reply: R) -> tuple[Self, R]:
        """Only for type checkers: see `WithReply`."""
        return self, reply


def message(name: str | None = None, *, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None) -> Callable[[C], C]:
    """Sets the name and version under which a class is sent. By default they are the name of the class, and 1.

    Decorate the class: `@message("sold-out", version=2, migrate=from_v1)`. `migrate(version, data)` takes the JSON of an earlier version, and
    returns that of the current one. During a rollout, a message waits if its handler does not know its version or one of its fields.
    While it has `revert(data)`, the inverse of `migrate`, it is sent in the version before.
    """

    def register(model: C) -> C:
        _schemas[model] = Schema(name or model.__name__, version, migrate, revert)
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


def resolved(annotation: Any, module: str) -> Any:
    """Replaces the names in quotes by their classes."""
    names = getattr(sys.modules.get(module), "__dict__", {})
    return get_type_hints(SimpleNamespace(__annotations__={"reply": annotation}), names, include_extras=True)["reply"]


@functools.lru_cache(maxsize=1024)
def declared_reply(model: Any) -> Any:
    """The `R` of a class that derives from `Call[R]`, or else None."""
    for ancestor in model.__mro__:
        for base in vars(ancestor).get("__orig_bases__", ()):
            if get_origin(base) is Call and not isinstance(reply := get_args(base)[0], TypeVar):
                return resolved(reply, ancestor.__module__)
    return None


def stable_json(model: Any, value: object) -> bytes:
    # The idempotency key of a call depends on its bytes.
    return to_json(sort_sets(value, json.loads(Codec().encode(model, value, is_strict=True))))


def pack(value: object) -> bytes:
    schema = schema_of(model := type(value))
    if isinstance(value, bytes):
        version, data = schema.downgrade(model, bytes(value), is_json=False)
        content = b'"%b","encoding":"base64"' % base64.b64encode(data)
    else:
        version, content = schema.downgrade(model, stable_json(model, value))
    return b'{"type":%b,"version":%d,"data":%b}' % (to_json(schema.name), version, content)


def pack_reply(value: object, declared: Any) -> bytes:
    """Fails if the caller could not read the value as the `declared` reply, so that the handler commits nothing."""
    if isinstance(value, list | tuple | set | frozenset | dict):
        # A container does not know the types of its elements.
        body = b'{"data":%b}' % to_json(value) if declared in (None, Any) else b'{"data":%b}' % stable_json(declared, value)
    else:
        body = b"" if value is None else pack(value)
    if declared is not None:
        _read_reply(declared, body)
    return body


def reply_reader(model: Any, wanted: Any, handler: Callable[..., Any]) -> Callable[[bytes], Any]:
    """Reads a reply as the type that the caller has given, or else the message, or else the handler."""
    if (reply := declared_reply(model) if wanted is None else wanted) is not None:
        return functools.partial(_read_reply, reply)

    def read_as_annotated(body: bytes) -> Any:
        try:
            annotation = (signature := signature_of(handler)).return_annotation
            return _read_reply(resolved(Any if annotation is signature.empty else annotation, handler.__module__), body)
        except Exception as error:
            # The call has taken effect, and its caller may not need the reply.
            logger.warning("the reply to %s stays plain JSON (%s); derive that class from Call[Reply]", model.__name__, type(error).__name__)
            return _read_reply(Any, body)

    return read_as_annotated


def _read_reply(model: Any, body: bytes) -> Any:
    return Envelope(body or b'{"data":null}').open(model)


class Envelope:
    def __init__(self, body: bytes) -> None:
        try:
            fields = parse(body)
            self.type, self._version = fields.get("type"), int(fields.get("version", 1))
            self._encoding = fields.get("encoding")
            # In TypeScript, a message without fields has no data, and neither has an empty reply.
            data = fields.get("data", {}) if self.type else (fields or {"data": None})["data"]
            self._data = body_of({self._encoding: data}) if self._encoding else serialize(data)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise FunkError(500, "the message names no type; send it with `entity.send(kind, key, message)`") from error

    def open(self, model: Any) -> Any:
        for member in members(model):
            if isinstance(member, type) and (schema := schema_of(member)).name == self.type:
                data = schema.upgrade(self._version, self._data, is_json=not self._encoding)
                if self._encoding or member is bytes:
                    return self._load(member, data)
                return _read_named(member, data, self._version == schema.version)
        # Another class may have the same fields, and would be taken for the expected one.
        if self.type and all(member is NoneType or _is_model(member) for member in members(model)):
            raise FunkError(500, f"the reply is a {self.type}, but the caller expects {model}")
        _check_distinct(model)
        return self._load(model, self._data)

    def _load(self, model: Any, data: bytes) -> Any:
        if not self._encoding:
            # `load` would take the JSON itself for the bytes.
            return load(Annotated[bytes, "in JSON"] if model is bytes else model, data)
        if model is Any:
            return data.decode() if self._encoding == "text" else data
        for member in members(model):
            if isinstance(member, type) and issubclass(member, bytes | str):
                return member(data) if issubclass(member, bytes) else member(data.decode())
        return load(model, data)


def _read_named(model: type, data: bytes, is_current: bool) -> Any:
    """An unknown field is an error, because the program would act without it. `migrate` may leave some."""
    value, stored = read_whole(model, data)
    if is_current and (unknown := [name for each in stored for name, member in each.unknown.items() if member is not None]):
        advice = "complete the rollout of the newer program, or raise the message's version if the field was removed"
        raise FunkError(500, f"the message {schema_of(model).name} has the field `{unknown[0]}`, which this program does not know; {advice}")
    return value


def _is_model(model: Any) -> bool:
    return hasattr(model, "__pydantic_fields__") or hasattr(model, "__dataclass_fields__")
