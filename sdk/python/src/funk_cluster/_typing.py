"""The types with which mypy and pyright check a program. tests/planted/ shows what they reject and accept.

A decorated handler accepts any arguments, because the exact signature would forbid a second decorator for another message or kind.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine
from enum import Enum
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, ParamSpec, Protocol, TypeAlias, overload

from pydantic import BaseModel
from typing_extensions import TypeVar

from ._wire import T

if TYPE_CHECKING:
    from ._entity import AsyncEntity, Entity
    from ._rejections import Rejection

# The value of an entity. A kind is covariant in it, because mypy would otherwise infer `list[object]` for a list of kinds.
V = TypeVar("V", default=Any)
V_co = TypeVar("V_co", default=Any, covariant=True)
# A message and its reply.
M = TypeVar("M")
M_co = TypeVar("M_co", covariant=True)
R = TypeVar("R")
# What an `async def` handler and a `def` handler take, and what the former returns.
Async_co = TypeVar("Async_co", covariant=True)
Sync_co = TypeVar("Sync_co", covariant=True)
A = TypeVar("A", bound=Awaitable[object])
P = ParamSpec("P")


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """From Python 3.14, an annotation without quotes may name a class that is defined later, or only for type checkers."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


class Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class NamedFields(Protocol):
    def _asdict(self) -> dict[str, Any]: ...


Sendable: TypeAlias = Dataclass | NamedFields | BaseModel | Enum | bytes


class ModelOf(Protocol[M_co, V_co]):
    """The class `M`, which must also be a `V`. With `type[V]`, pyright would infer `Any` for an entity without a type argument."""

    @overload
    def __call__(self, *arguments: Any, **named: Any) -> M_co: ...
    @overload
    def __call__(self, *arguments: Any, **named: Any) -> V_co: ...  # type: ignore[overload-cannot-match]


class WithReply(Protocol[M_co, R]):
    """Matches a subclass of `Call[R]`. The bound of a type variable could not give both that class and `R`."""

    def _with_reply(self, reply: R) -> tuple[M_co, R]: ...


class CallDecorator(Protocol[Async_co, Sync_co, M_co, R]):
    """Registers a handler that must return the declared reply."""

    @overload
    def __call__(self, handler: Callable[[Async_co, M_co], Awaitable[R]], /) -> Callable[..., Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, handler: Callable[[Sync_co, M_co], R], /) -> Callable[..., R]: ...


class MessageDecorator(Protocol[Async_co, Sync_co, M_co]):
    """Registers a handler with any result."""

    @overload
    def __call__(self, handler: Callable[[Async_co, M_co], A], /) -> Callable[..., A]: ...
    @overload
    def __call__(self, handler: Callable[[Sync_co, M_co], T], /) -> Callable[..., T]: ...


class RejectionDecorator(Protocol[Async_co, Sync_co, M_co]):
    """Registers the handler for a message that its receiver has rejected."""

    @overload
    def __call__(self, handler: Callable[[Async_co, M_co, "Rejection"], A], /) -> Callable[..., A]: ...
    @overload
    def __call__(self, handler: Callable[[Sync_co, M_co, "Rejection"], T], /) -> Callable[..., T]: ...


class NameDecorator(Protocol[Async_co, Sync_co]):
    """Registers the handler of a timer, which may take the suffix of its name."""

    @overload
    def __call__(self, handler: Callable[[Async_co], A] | Callable[[Async_co, str], A], /) -> Callable[..., A]: ...
    @overload
    def __call__(self, handler: Callable[[Sync_co], T] | Callable[[Sync_co, str], T], /) -> Callable[..., T]: ...


class JobDecorator(Protocol[Async_co, Sync_co]):
    """Registers the handler of a job, which may take an argument or the suffix of its name."""

    @overload
    def __call__(self, handler: Callable[[Async_co], A] | Callable[[Async_co, Any], A], /) -> Callable[..., A]: ...
    @overload
    def __call__(self, handler: Callable[[Sync_co], T] | Callable[[Sync_co, Any], T], /) -> Callable[..., T]: ...


class ViewDecorator(Protocol[V]):
    """Supplies the first argument of a view."""

    @overload
    def __call__(self, view: Callable[Concatenate["AsyncEntity[V]", P], A], /) -> Callable[P, A]: ...
    @overload
    def __call__(self, view: Callable[Concatenate["Entity[V]", P], T], /) -> Callable[P, T]: ...
