"""The exceptions of jobs, and the form in which those of steps are stored."""

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from typing import Any
from uuid import UUID

MAX_STORED_BYTES = 16 << 10
MAX_MESSAGE_CHARACTERS = 2000
MAX_LINE_CHARACTERS = 500
MAX_ITEM_BYTES = 6 << 10
MAX_DEPTH = 6
# The classes that are stored as their text, with what reads that.
TEXTS: dict[str, Any] = {"Decimal": Decimal, "UUID": UUID, "date": date.fromisoformat, "datetime": datetime.fromisoformat}


class GiveUp(Exception):
    """Raise `GiveUp(reason)` in a job or in one of its steps to fail for good. The kind's `on_job_failed` handler gets the reason."""


class JobFailed(Exception):
    """The awaited job has failed for good, or was aborted. The exception's text is the reason."""


class CutOff(TimeoutError):
    """An earlier attempt has cancelled this step and gone on, and this attempt has not cancelled it."""


class StoredResponse(SimpleNamespace):
    """What is kept of the response in the exception of an HTTP client."""

    def json(self) -> Any:
        return json.loads(self.text)


CONTAINERS: dict[str, Any] = {"dict": dict, "object": SimpleNamespace, "response": StoredResponse}


def causes(error: BaseException | None, depth: int = 32) -> Iterator[BaseException]:
    """The exception, and those that a task group or `raise ... from` has wrapped in it."""
    if error is not None and depth:
        yield error
        for inner in (*(error.exceptions if isinstance(error, BaseExceptionGroup) else ()), error.__cause__):
            yield from causes(inner, depth - 1)


def reason_to_give_up(error: BaseException) -> str | None:
    return next((str(cause).strip() or "the job gave up" for cause in causes(error) if isinstance(cause, GiveUp)), None)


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
    fields = {name: _pack(item, 0) for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    if "status_code" in fields and isinstance(content := getattr(value, "_content", None), bytes):
        return ["response", fields | {"text": content[:MAX_MESSAGE_CHARACTERS].decode(errors="replace")}]
    return ["object", fields]


def _unpack(packed: Any) -> Any:
    match packed:
        case ["enum", model, name]:
            return getattr(_find(Enum, model), name)
        case ["bytes", text]:
            return text.encode("latin-1")
        case ["list" | "tuple" as tag, *items]:
            return (list if tag == "list" else tuple)(map(_unpack, items))
        case ["dict" | "object" | "response" as tag, fields]:
            return CONTAINERS[tag](**{name: _unpack(item) for name, item in fields.items()})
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
    fields = vars(error) | {name: value for name in slots if (value := getattr(error, name, None)) is not None}
    return {
        "classes": [*map(_name, models)],
        "text": str(error)[:MAX_MESSAGE_CHARACTERS],
        "args": [*map(small, error.args)] * bool(depth),
        "fields": {name: small(value) for name, value in fields.items() if depth and not name.startswith("__")},
        "cause": small(error.__cause__),
    }


def _unpack_error(stored: dict[str, Any]) -> Exception:
    text, arguments = stored["text"], tuple(map(_unpack, stored["args"]))

    def build(model: Any) -> Exception:
        # Without `__init__`, whose parameters are not known. Pydantic's errors can only be made in its own way.
        error: Exception = model.from_exception_data(text, []) if hasattr(model, "from_exception_data") else model.__new__(model, *arguments)
        fields = {name: _unpack(value) for name, value in stored["fields"].items()}
        for name, value in (fields | {"args": arguments, "__cause__": _unpack(stored["cause"])}).items():
            BaseException.__setattr__(error, name, value)
        return error

    for model in filter(None, (_find(Exception, name) for name in stored["classes"])):
        with suppress(Exception):
            if text in str(error := build(model)):
                return error
        with suppress(Exception):
            return build(type(model.__name__, (model,), {"_replayed": True, "__str__": lambda _: text}))
    return Exception(text)


def store_error(error: BaseException) -> bytes:
    """A line for operators, and then JSON."""
    line = " ".join(f"{type(error).__name__}: {error}"[:MAX_LINE_CHARACTERS].split())
    packed = (_pack_error(error, depth) | {"at": time.time()} for depth in (MAX_DEPTH, 0))
    forms = (f"{line}\n{json.dumps(one, ensure_ascii=False)}".encode(errors="replace") for one in packed)
    return next(form for form in forms if len(form) <= MAX_STORED_BYTES)


def load_error(stored: bytes) -> Exception:
    """An exception of the same class, or of the nearest base class that the program still has."""
    return _unpack_error(json.loads(stored.partition(b"\n")[2]))


def time_of_error(stored: bytes) -> float:
    return float(json.loads(stored.partition(b"\n")[2])["at"])
