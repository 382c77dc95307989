"""The exceptions of jobs, and the form in which those of steps are stored."""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from email.message import Message
from enum import Enum
from types import SimpleNamespace
from typing import Any, NoReturn
from uuid import UUID

from pydantic_core import PydanticCustomError, ValidationError

MAX_STORED_BYTES = 16 << 10
MAX_MESSAGE_CHARACTERS = 2000
MAX_LINE_CHARACTERS = 500
MAX_ITEM_BYTES = 6 << 10
MAX_DEPTH = 6
# The classes that are stored as their text, with what reads that.
TEXTS: dict[str, Any] = {"Decimal": Decimal, "UUID": UUID, "date": date.fromisoformat, "datetime": datetime.fromisoformat}
# Two fields of a stored object that are no attributes.
DROPPED, RETRY_AFTER = "__dropped__", "__retry_after__"
MAX_DROPPED_NAMES = 20
MAX_NAME_BYTES = 40
# The properties of HTTPX and Requests that follow from a response's status.
STATUS_CLASSES = {
    "ok": range(400),
    "is_success": range(200, 300),
    "is_error": range(400, 600),
    "is_client_error": range(400, 500),
    "is_server_error": range(500, 600),
}
ADVICE = "is not stored with the error of a step; classify the error inside the step, and return or raise what the job needs"


class GiveUp(Exception):
    """Raise `GiveUp(reason)` in a job or in one of its steps to fail for good. The kind's `on_job_failed` handler gets the reason."""


class Unstorable(GiveUp):
    """A result cannot be stored. The program has not chosen to give up, so the job is kept."""


class JobFailed(Exception):
    """The awaited job has failed for good, or was aborted. A run also raises it if it was cancelled, or does not exist. The exception's text is the reason."""


class ChildFailed(JobFailed, GiveUp):
    """A child does not run again, so its parent fails for good unless it catches this."""


class StepTimeout(TimeoutError):
    """A try of a step has exceeded its `timeout`. Its changes are discarded, but its action may have taken effect."""


class StepConflict(Exception):
    """A try of a step has changed the entity after what it had read became outdated. Its changes are discarded."""


class CutOff(TimeoutError):
    """An earlier attempt has cancelled this step and gone on, and this attempt has not cancelled it."""


def causes(error: BaseException | None, depth: int = 32) -> Iterator[BaseException]:
    """The exception, and those that a task group or `raise ... from` has wrapped in it."""
    if error is not None and depth:
        yield error
        for inner in (*(error.exceptions if isinstance(error, BaseExceptionGroup) else ()), error.__cause__):
            yield from causes(inner, depth - 1)


def reason_to_give_up(error: BaseException) -> str | None:
    return next((str(cause).strip() or "the job gave up" for cause in causes(error) if isinstance(cause, GiveUp)), None)


def as_exception(subject: str, error: BaseException) -> Exception:
    """For what is no `Exception`, and would pass for a cancellation or stop the server."""
    wrapped = RuntimeError(f"{subject} raised {error!r}")
    wrapped.__cause__ = error
    return wrapped


def describe(error: BaseException) -> str:
    """For operators. The text of a group only counts its members, so this names each distinct one."""
    if not isinstance(error, BaseExceptionGroup):
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    return f"{type(error).__name__}: {error.message}: {'; '.join(dict.fromkeys(map(describe, _members(error))))}"


def _members(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _members(member)
    else:
        yield error


def _missing(what: str) -> NoReturn:
    """Raises no `AttributeError` or `KeyError`, which a default value would hide."""
    raise RuntimeError(f"{what} {ADVICE}")


class StoredObject(SimpleNamespace):
    """What is kept of an attribute that is an object."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"the attribute {name!r} {ADVICE}")
        # A property of the original's class is missing too, although it was not dropped.
        _missing(f"the attribute {name!r}")


class StoredResponse(StoredObject):
    """What is kept of the response in the exception of an HTTP client."""

    def json(self) -> Any:
        return json.loads(self.text)

    def __getattr__(self, name: str) -> Any:
        return self.status_code in STATUS_CLASSES[name] if name in STATUS_CLASSES else super().__getattr__(name)


class StoredHeaders(Mapping[str, str]):
    """Only `Retry-After` is kept, because other headers may have secrets."""

    def __init__(self, retry_after: str | None) -> None:
        self._headers = {} if retry_after is None else {"retry-after": retry_after}

    def __getitem__(self, name: str) -> str:
        if name.lower() != "retry-after":
            _missing(f"the header {name!r}")
        return self._headers[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._headers)

    def __len__(self) -> int:
        return len(self._headers)


def _name(model: type) -> str:
    return f"{model.__module__}:{model.__qualname__}"


def _find(base: type, name: str) -> Any:
    """Searches only the classes that the program has loaded, so stored text cannot import anything. A class may have moved to another module."""
    classes = [base]
    for model in classes:
        classes += [child for child in type.__subclasses__(model) if "_replayed" not in vars(child)]
    # The newest first, because a local class is defined again in each attempt.
    alike = [model for model in reversed(classes) if model.__qualname__ == name.partition(":")[2]]
    return next((model for model in alike if _name(model) == name), alike[0] if len(set(alike)) == 1 else None)


def _pack(value: Any, depth: int) -> Any:
    """Anything but a scalar becomes a list that begins with a tag."""
    if isinstance(value, Enum):
        return ["enum", _name(type(value)), value.name]
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, Decimal | UUID | date) and type(value).__name__ in TEXTS:
        return [type(value).__name__, str(value)]
    if isinstance(value, bytes):
        return ["bytes", value.decode("latin-1")]
    if not depth:
        return None
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", *(_pack(item, depth - 1) for item in value[:100])]
    if isinstance(value, dict):
        return ["dict", {key: _pack(item, depth - 1) for key, item in value.items() if isinstance(key, str)}]
    if isinstance(value, Exception):
        return ["error", _pack_error(value, depth - 1)]
    # Such as the status of a response. Deeper parts, such as the headers of its request, may have secrets.
    public = {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    fields = {name: _pack_headers(name, item) or _pack(item, 0) for name, item in public.items()}
    if dropped := _dropped(public, fields, getattr(value, "__dict__", {}).get(DROPPED, ())):
        fields[DROPPED] = ["list", *dropped]
    if "status_code" in fields and isinstance(content := getattr(value, "_content", None), bytes):
        return ["response", fields | {"text": content[:MAX_MESSAGE_CHARACTERS].decode(errors="replace")}]
    return ["response" if isinstance(value, StoredResponse) else "object", fields]


def _pack_headers(name: str, value: Any) -> Any:
    """None unless this attribute has HTTP headers."""
    if name not in ("headers", "hdrs") or not isinstance(value, Mapping | Message):
        return None
    found = (str(text)[:MAX_LINE_CHARACTERS] for header, text in value.items() if str(header).lower() == "retry-after")
    return ["object", {RETRY_AFTER: next(found, None)}]


def _dropped(fields: Mapping[str, Any], packed: Mapping[str, Any], earlier: Iterable[str]) -> list[str]:
    """The names of the fields that were too deep or too large. `earlier` has those that a stored copy lacks already."""
    names = [*earlier, *(name for name, value in fields.items() if value is not None and packed.get(name) is None)]
    return [name for name in names if len(name.encode(errors="replace")) <= MAX_NAME_BYTES][:MAX_DROPPED_NAMES]


def _unpack(packed: Any) -> Any:
    match packed:
        case ["enum", model, name]:
            return getattr(_find(Enum, model), name)
        case ["bytes", text]:
            return text.encode("latin-1")
        case ["list" | "tuple" as tag, *items]:
            return (list if tag == "list" else tuple)(_unpack(item) for item in items)
        case ["object", fields] if RETRY_AFTER in fields:
            return StoredHeaders(fields[RETRY_AFTER])
        case ["dict" | "object" | "response" as tag, fields]:
            members = {name: _unpack(item) for name, item in fields.items()}
            if tag == "dict":
                return members
            for name in members.get(DROPPED, ()):
                members.pop(name, None)
            return (StoredObject if tag == "object" else StoredResponse)(**members)
        case ["error", fields]:
            return _unpack_error(fields)
        case [tag, text]:
            return TEXTS[tag](text)
    return packed


def _pack_error(error: BaseException, depth: int) -> dict[str, Any]:
    def small(value: Any) -> Any:
        packed = _pack(value, depth)
        return packed if len(json.dumps(packed)) <= MAX_ITEM_BYTES else None

    models = [model for model in type(error).__mro__ if issubclass(model, Exception) and "_replayed" not in vars(model)]
    slots = [name for model in models for name in vars(model).get("__slots__", ())]
    slots += ["errno", "strerror", "filename"] * isinstance(error, OSError)
    earlier = getattr(type(error), DROPPED, ())
    fields = vars(error) | {name: value for name in slots if name not in earlier and (value := getattr(error, name, None)) is not None}
    fields = {name: value for name, value in fields.items() if not name.startswith("__")}
    packed = {name: (not isinstance(value, dict) and _pack_headers(name, value)) or small(value) for name, value in fields.items() if depth}
    validation = None
    if isinstance(error, ValidationError) and "errors" not in earlier:
        # Without the inputs, which may have secrets.
        lines = [[line["type"], line["loc"], line["msg"]] for line in error.errors()]
        validation = [error.title, lines] if depth and len(json.dumps(lines)) <= MAX_ITEM_BYTES else None
        earlier = [*earlier, *["errors"] * (not validation)]
    return {
        "classes": [*map(_name, models)],
        "text": str(error)[:MAX_MESSAGE_CHARACTERS],
        "args": [*map(small, error.args)] * bool(depth),
        "fields": packed,
        "dropped": _dropped(fields, packed, earlier),
        "cause": small(error.__cause__),
        **({"validation": validation} if validation else {}),
    }


def _unpack_error(stored: dict[str, Any]) -> Exception:
    text, arguments = stored["text"], tuple(_unpack(argument) for argument in stored["args"])
    dropped = stored.get("dropped", [])

    def build(model: Any) -> Exception:
        # Without `__init__`, whose parameters are not known. Pydantic's errors can only be made in its own way.
        title, lines = stored.get("validation") or (text, [])
        details = [{"type": PydanticCustomError(code, message), "loc": tuple(path), "input": None} for code, path, message in lines]
        error: Exception = model.from_exception_data(title, details) if hasattr(model, "from_exception_data") else model.__new__(model, *arguments)
        fields = {name: _unpack(value) for name, value in stored["fields"].items() if name not in dropped}
        for name, value in (fields | {"args": arguments, "__cause__": _unpack(stored["cause"])}).items():
            BaseException.__setattr__(error, name, value)
        return error

    def guard(name: str) -> property:
        return property(lambda _: _missing(f"the attribute {name!r}"))

    members = {"_replayed": True, "__str__": lambda _: text, DROPPED: dropped} | {name: guard(name) for name in dropped}
    for model in filter(None, (_find(Exception, name) for name in stored["classes"])):
        with suppress(Exception):
            if not dropped and text in str(error := build(model)):
                return error
        with suppress(Exception):
            return build(type(model.__name__, (model,), members))
    return Exception(text)


def store_error(error: BaseException) -> bytes:
    """A line for operators, and then JSON."""
    line = " ".join(describe(error)[:MAX_LINE_CHARACTERS].split())
    packed = (_pack_error(error, depth) for depth in (MAX_DEPTH, 0))
    forms = (f"{line}\n{json.dumps(one, ensure_ascii=False)}".encode(errors="replace") for one in packed)
    return next(form for form in forms if len(form) <= MAX_STORED_BYTES)


def load_error(stored: bytes) -> Exception:
    """An exception of the same class, or of the nearest base class that the program still has.

    Reading an attribute that was dropped raises an error.
    """
    return _unpack_error(json.loads(stored.partition(b"\n")[2]))
