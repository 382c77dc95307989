"""Kinds of entities, and their handlers."""

import functools
import inspect
import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar, Unpack, overload

from . import _messages, _running, _runs, _wire
from ._calls import OutgoingCall
from ._changes import ChangePage, Reader, readers_of
from ._keys import Convert, Key, key_text
from ._messages import Call
from ._outcomes import await_result
from ._query import Conditions, Derive, Index, Page, read_page
from ._routes import Declaration, RouteOptions
from ._runs import ABSENT, RunOptions
from ._schema import MAX_VERSION, Migrate, Revert, Schema
from ._tasks import start_thread
from ._times import Duration, repetition, set_schedule
from ._typing import A, CallDecorator, JobDecorator, M, MessageDecorator, NameDecorator, R, RejectionDecorator, V_co, ViewDecorator, WithReply, signature_of
from ._wire import FunkError, Steps, T, named, new_name, query

if TYPE_CHECKING:
    from ._entity import AsyncEntity, Entity
    from ._job import AsyncJob, Job
    from ._session import Session
    from ._unread import UnreadSignal

F = TypeVar("F", bound=Callable[..., Any])
Handler = Callable[..., Any]

DEFAULT_KIND = "proxy"
# The parameters of the handlers that have no optional one.
PARAMETERS = {
    "message": ("entity", "message"),
    "rejection": ("entity", "message", "rejection"),
    "failure": ("job", "reason"),
    "signal": ("entity", "signal"),
    "page": ("page",),
}


class JobOptions(NamedTuple):
    version: int
    marks_steps: bool


class Kind(Generic[V_co]):
    """Entities with keys of their own, a model for their value, and handlers: `orders = Kind("order", Order)`.

    The name is stored, and is the `kind=` of their routes. `migrate(version, data)` takes the JSON of an earlier version of the value, and
    returns that of the current one. A handler takes an `AsyncEntity[Order]` if it is `async`, and otherwise an `Entity[Order]`.

    `revert(data)` is the inverse of `migrate`. While it is set, values are stored in the version before, so the release can be rolled back.

    `key` converts a key, as `int`, `UUID` or `str.lower` do, or raises. Any spelling but that of its result fails with 404.

    With `strict_jobs`, a test fails if a job leaves a signal unread, and the kind has no `on_unread` handler.

    Type checkers infer `Kind[Order]` from a class. For a union, write `Kind[Draft | Placed]("order", Draft | Placed)`.
    """

    @overload
    def __init__(
        self, name: str, model: type[V_co], *,
        key: Convert | None = None, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None, strict_jobs: bool = False,
    ) -> None: ...
    @overload
    def __init__(
        self, name: str, model: Any = None, *,
        key: Convert | None = None, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None, strict_jobs: bool = False,
    ) -> None: ...
    def __init__(
        self, name: str, model: Any = None, *,
        key: Convert | None = None, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None, strict_jobs: bool = False,
    ) -> None:
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(f"the name of a kind has 1 to 64 letters, digits, '_' and '-', unlike {name!r}")
        if version > 1 and model in (None, bytes):
            raise ValueError(f"the kind {name} needs a model other than bytes to have versions")
        if key is not None and not callable(key):
            raise TypeError(f"the `key` of the kind {name} must be a function, such as int")
        self.name = name
        """The name under which its entities are stored."""
        self.model = model
        """The type of their values, if the kind has one."""
        self._convert_key = key
        self._schema = Schema(f"the value of this {name}", version, migrate, revert)
        self._has_strict_jobs = strict_jobs
        self._jobs: dict[str, JobOptions] = {}
        # By `timer`, `job`, `message`, `rejection`, `failure` or `signal`, and name.
        self._handlers: dict[tuple[str, str], Handler] = {}
        self._messages: dict[str, type] = {}
        self._rejections: dict[str, type] = {}
        self._indexes: dict[str, Index] = {}
        self._readers: dict[str, Reader] = {}

    def __repr__(self) -> str:
        return f"Kind({self.name!r})"

    @overload
    def on(self, model: Callable[..., WithReply[M, R]]) -> "CallDecorator[AsyncEntity[V_co], Entity[V_co], M, R]": ...  # type: ignore[overload-overlap]
    @overload
    def on(self, model: type[M]) -> "MessageDecorator[AsyncEntity[V_co], Entity[V_co], M]": ...
    def on(self, model: Any) -> Any:
        """Registers `handler(entity, message)` for the messages and calls of this class. Its result is the reply to a call.

        It rejects a call or a message for good by raising `FunkError`, or the framework's `HTTPException`, with a 4xx status.
        """
        name = _messages.schema_of(model).name
        if self._messages.setdefault(name, model) is not model:
            raise ValueError(f"{self} has two messages called {name}; rename one with @message(name)")
        return self._registrar("message", name)

    def on_rejected(self, model: type[M]) -> "RejectionDecorator[AsyncEntity[V_co], Entity[V_co], M]":
        """Registers `handler(entity, message, rejection)`, which runs in the sender when a message of this class has been rejected."""
        name = _messages.schema_of(model).name
        self._rejections.setdefault(name, model)
        return self._registrar("rejection", name)

    def timer(self, name: str) -> "NameDecorator[AsyncEntity[V_co], Entity[V_co]]":
        """Registers `handler(entity)` for the timers `NAME` and `NAME:ANYTHING`. A second parameter gets what follows the colon."""
        return self._registrar("timer", _plain(name))

    def job(self, name: str, *, version: int = 1, mark_steps: bool = True) -> "JobDecorator[AsyncJob[V_co], Job[V_co]]":
        """Registers `handler(job)` for the jobs `NAME` and `NAME:ANYTHING`. It gets an `AsyncJob` or a `Job`, which has steps and waits.

        A second parameter gets the argument of a `run`, or else what follows the colon. The return value is the job's result.
        The annotations of both are their models.

        The handler runs until it succeeds, and is cancelled when the job is, moves, or the program shuts down.

        Raise `version` when waiting jobs must tell the new code from the old. A new or renamed step needs that, if waiting jobs have passed its place.
        `job.version` is the one under which a job began, and a step's `migrate` converts its older results.
        An older program leaves the jobs of a newer version alone.

        With `mark_steps=False`, a plain step that follows another costs one request and one commit. `begun` then reports every step as begun.
        A kind without an `on_job_failed` handler has no marks anyway.
        """
        if not 1 <= version <= MAX_VERSION:
            raise ValueError(f"the version of the job {name} must be from 1 to {MAX_VERSION}")
        if ("job", name) not in self._handlers:
            self._jobs[name] = JobOptions(version, mark_steps)
        return self._registrar("job", _plain(name))

    @overload
    def on_job_failed(self, handler: "Callable[[AsyncJob[V_co], str], A]") -> Callable[..., A]: ...
    @overload
    def on_job_failed(self, handler: "Callable[[Job[V_co], str], T]") -> Callable[..., T]: ...
    def on_job_failed(self, handler: Handler) -> Handler:
        """Registers `handler(job, reason)`, which continues any job that has failed for good. It shares its steps, and cannot give up.

        A job that runs out of attempts is kept, so that it can be resumed, unless this handler runs a step or commits a change for it.
        Call `keep_steps` to keep it all the same, or `cancel_job` to discard it.
        """
        return self._registrar("failure", "of a job")(handler)

    @overload
    def on_unread(self, handler: "Callable[[AsyncEntity[V_co], UnreadSignal], A]") -> Callable[..., A]: ...
    @overload
    def on_unread(self, handler: "Callable[[Entity[V_co], UnreadSignal], T]") -> Callable[..., T]: ...
    def on_unread(self, handler: Handler) -> Handler:
        """Registers `handler(entity, signal)` for each signal and event that a job has accepted, and has not read by its end.

        It runs as the handler of a message does, so its changes take effect once. Use it to refund a payment that came too late.
        """
        return self._registrar("signal", "that is unread")(handler)

    def on_changes(self, name: str, *, state: bool = True) -> Callable[[Callable[[ChangePage[V_co]], T]], Callable[..., T]]:
        """Registers `handler(page)`, which gets all changes of this kind in order, at least once, on one node at a time. The proxy needs `--feed`.

        The cluster stores its position under `name`. It begins with the present state, or with `state=False` with the oldest change in the feed.
        Register one function under one name with several kinds to get their changes in one order.
        """
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name) or name == "archive":
            raise ValueError(f"the name of a handler of changes has 1 to 64 letters, digits, '_' and '-', and is not 'archive', unlike {name!r}")

        def register(handler: Callable[..., T]) -> Callable[..., T]:
            _check_parameters(handler, "page")
            if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
                raise TypeError("a handler of changes cannot use `yield`")
            if name in self._readers:
                raise ValueError(f"{self} already has a handler of changes called {name}")
            self._readers[name] = Reader(handler, state)
            return handler

        return register

    def schedule(self, key: Key, timer: str, *, every: Duration | None = None, cron: str | None = None, zone: str = "UTC") -> None:
        """Sets a repeating timer of one entity as soon as the cluster serves. Call it at the program's start, after its handler is registered.

        It returns at once, logs its errors, and needs FUNK_STATE_URL_FILE. The timer stays until it is cancelled.
        """
        new_name("timers", timer)
        self._handler("timer", timer)
        start_thread(set_schedule, timer, query({"kind": self.name, "key": self._key(key), "timer": timer, **repetition(every, cron, zone)}))

    async def run(self, key: Key, job: str, argument: object = ABSENT, *, timeout: Duration = 20, **options: Unpack[RunOptions]) -> Any:
        """Starts a run of a job with this argument, and returns its result. Each call has a run of its own, but a retried request gets the same one.

        Raises `JobFailed` if the run fails for good or is cancelled. After `timeout` it raises `TimeoutError`, and the run goes on.
        In a job use `Job.run`.
        """
        return await _wire.arun(_runs.run(self, key, job, argument, timeout, **options))

    def run_sync(self, key: Key, job: str, argument: object = ABSENT, *, timeout: Duration = 20, **options: Unpack[RunOptions]) -> Any:
        """Starts a run, and blocks the thread until its result. See `run`."""
        _wire.check_may_block()
        return _wire.run(_runs.run(self, key, job, argument, timeout, **options))

    async def start(self, key: Key, job: str, argument: object = ABSENT, **options: Unpack[RunOptions]) -> str:
        """Starts a `run` without waiting for its end. Returns its id, which `signal_job` and `cancel_job` take for the name of a job."""
        return await _wire.arun(_runs.start(self, key, job, argument, **options))

    def start_sync(self, key: Key, job: str, argument: object = ABSENT, **options: Unpack[RunOptions]) -> str:
        """Blocks the thread until a run has started. See `start`."""
        _wire.check_may_block()
        return _wire.run(_runs.start(self, key, job, argument, **options))

    async def run_result(self, key: Key, run: str, *, timeout: Duration = 20) -> Any:
        """Waits for the run with this id, as `run` does. Its outcome stays for a day."""
        return await _wire.arun(_runs.run_result(self, key, run, timeout))

    def run_result_sync(self, key: Key, run: str, *, timeout: Duration = 20) -> Any:
        """Blocks the thread until a run has ended, and returns its result. See `run_result`."""
        _wire.check_may_block()
        return _wire.run(_runs.run_result(self, key, run, timeout))

    async def job_result(self, key: Key, job: str, model: Any = Any, *, timeout: Duration = 20) -> Any:
        """Waits for the end of a job, and returns its result. Raises `JobFailed`, or `TimeoutError` while it runs.

        Returns None if the job has set no result, was cancelled, or was never started. Commit the transaction that starts it first.
        """
        return await _wire.arun(self._job_result(key, job, model, timeout))

    def job_result_sync(self, key: Key, job: str, model: Any = Any, *, timeout: Duration = 20) -> Any:
        """Blocks the thread until a job has ended, and returns its result. See `job_result`."""
        _wire.check_may_block()
        return _wire.run(self._job_result(key, job, model, timeout))

    def _job_result(self, key: Key, job: str, model: Any, timeout: Duration) -> Steps[Any]:
        self._check_unlocked(key)
        return _running.from_here(lambda url: await_result(url, self.name, self._key(key), job, model, timeout))

    def _check_unlocked(self, key: Key) -> None:
        text = self._key(key)
        if any(own.current.is_in_transaction and (own.kind_name, own.key) == (self.name, text) for own in _running.open_sessions()):
            raise FunkError(500, "the job cannot run while this transaction is open; commit() first")

    def index(self, name: str, terms: Derive[V_co], *, version: int = 1) -> Index:
        """Declares an index: `by_status = orders.index("status", lambda order: [order.status])`.

        `terms` returns any number of terms, and depends on nothing but the value. Raise `version` when you change it.
        """
        if self.model is None:
            raise ValueError(f"{self} has no model; give it one to derive terms from")
        if name in self._indexes:
            raise ValueError(f"{self} already has an index {name}")
        self._indexes[name] = Index(self, name, terms, version)
        return self._indexes[name]

    @overload
    async def keys(self, *, states: type[T], **conditions: Unpack[Conditions]) -> Page[T | None]: ...
    @overload
    async def keys(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]: ...
    async def keys(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]:
        """One page of the keys in order, as `Index.find` with the key as the term. An entity may be listed without a value."""
        return await _wire.arun(read_page(self, None, states, conditions))

    @overload
    def keys_sync(self, *, states: type[T], **conditions: Unpack[Conditions]) -> Page[T | None]: ...
    @overload
    def keys_sync(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]: ...
    def keys_sync(self, *, states: Any = None, **conditions: Unpack[Conditions]) -> Page[Any]:
        """Blocks the thread for one page of the keys. See `keys`."""
        _wire.check_may_block()
        return _wire.run(read_page(self, None, states, conditions))

    def keyed_by(self, parameter: str, source: Any = None, *, sync: bool | None = None, **options: Unpack[RouteOptions]) -> Any:
        """FastAPI's dependency for the entity whose key is this parameter: `order: Annotated[AsyncEntity[Order], orders.keyed_by("id")]`.

        `source` is `Header()` or `Cookie()` for a key that is neither in the path nor in the query. A `def` handler gets an `Entity`. In a
        dependency of your own, choose with `sync`.

        It declares the route to the proxy, with `state` and `deadline`. If FastAPI converts the key, any but its canonical spelling gets 404.
        """
        from .fastapi import _keyed_entity

        return _keyed_entity(self, Declaration(self.name, parameter, options), source, sync)

    def value(self, parameter: str, source: Any = None, **options: Unpack[RouteOptions]) -> Any:
        """A dependency like `keyed_by` for the entity's value, whose changes are stored: `cart: Annotated[Cart, carts.value("id")]`."""
        from .fastapi import _keyed_value

        return _keyed_value(self, Declaration(self.name, parameter, options), source)

    def view(self, parameter: str, **options: Unpack[RouteOptions]) -> ViewDecorator[V_co]:
        """Decorates a view function of Flask, Django or Starlette whose key is this parameter of the path. The entity becomes its first argument.

        It declares the route to the proxy, with `state` and `deadline`. If the path converts the key, any spelling but `str(key)` gets 404.

        In Flask, put `@carts.view("id")` below `@app.post`, on `def add(cart, id)`. In Django the view is `def add(cart, request, id)`.
        """
        from ._views import with_entity

        return functools.partial(with_entity, self, Declaration(self.name, parameter, options))

    @overload
    async def call(self, key: Key, message: Call[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    async def call(self, key: Key, message: object, reply: type[T], *, idempotency_key: str | None = None) -> T: ...
    # Where the reply does not fit its use, mypy tries further overloads. The next two keep it from reaching `Any`.
    @overload
    async def call(self, key: Key, message: Call[Any], *, idempotency_key: str | None = None) -> object: ...
    @overload
    async def call(self, key: Key, message: object, reply: type[object], *, idempotency_key: str | None = None) -> object: ...  # type: ignore[overload-cannot-match]
    @overload
    async def call(self, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any: ...
    async def call(self, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Calls an entity from code that has none, such as a route without a key. It needs FUNK_STATE_URL_FILE. See `AsyncEntity.call`."""
        return await _wire.arun(self._call(None, key, message, reply, idempotency_key))

    @overload
    def call_sync(self, key: Key, message: Call[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    def call_sync(self, key: Key, message: object, reply: type[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    def call_sync(self, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any: ...
    def call_sync(self, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Calls an entity, and blocks the thread until its reply. See `call`."""
        _wire.check_may_block()
        return _wire.run(self._call(None, key, message, reply, idempotency_key))

    def _call(self, caller: "Session | None", key: Key, message: object, reply: Any, idempotency_key: str | None) -> Steps[Any]:
        body = self._pack(message)
        read = _messages.reply_reader(type(message), reply, self._handler("message", _messages.schema_of(type(message)).name))
        path = "/call" + query({"key": self._key(key), "kind": self.name})
        return read((yield from OutgoingCall(path, body, idempotency_key).send(caller)))

    def _key(self, key: Key) -> str:
        return key_text(key, self._convert_key)

    def _check_model(self, model: Any) -> None:
        if self.model not in (None, model):
            raise TypeError(f"the value of {self} is a {self.model}, not a {model}")

    def _pack(self, message: object) -> bytes:
        """A message without a handler would block its inbox."""
        name = _messages.schema_of(type(message)).name
        if isinstance(message, type | dict) and name not in self._messages:
            raise TypeError(f"a message for {self} is an instance of a class that it handles: {', '.join(self._messages) or 'none so far'}")
        self._handler("message", name)
        return _messages.pack(message)

    def _registrar(self, work: str, name: str) -> Callable[[F], F]:
        def register(handler: F) -> F:
            _check_parameters(handler, work)
            if self._handlers.setdefault((work, name), handler) is not handler:
                raise ValueError(f"{self} already has a handler for the {work} {name}")
            return handler

        return register

    @property
    def _on_job_failed(self) -> Handler | None:
        return self._handlers.get(("failure", "of a job"))

    @property
    def _on_unread(self) -> Handler | None:
        return self._handlers.get(("signal", "that is unread"))

    @property
    def _if_unread(self) -> str | None:
        """What the proxy is to do with a signal that its job does not read."""
        return "hand_back" if self._on_unread else "report" if self._has_strict_jobs else None

    def _job_options(self, name: str) -> JobOptions:
        return self._jobs[name.partition(":")[0]]

    def _handler(self, work: str, name: str) -> Handler:
        name = name if work in PARAMETERS else name.partition(":")[0]
        if handler := self._handlers.get((work, name)):
            return handler
        decorator = {"message": f"on({name})", "rejection": f"on_rejected({name})"}.get(work, f"{work}({name!r})")
        raise FunkError(500, f"{self} has no handler for the {work} {name}; register one with `.{decorator}`")


def _check_parameters(handler: Handler, work: str) -> None:
    """Otherwise the mistake would show only when the work arrives, which is then retried for ever."""
    signature = signature_of(handler, follow_wrapped=False)
    try:
        signature.bind(*[None] * (len(PARAMETERS.get(work, ())) or (2 if len(signature.parameters) > 1 else 1)))
    except TypeError:
        parameters = f"({', '.join(PARAMETERS[work])})" if work in PARAMETERS else "(entity) or (entity, suffix)"
        raise TypeError(f"the handler of a {work} takes {parameters}, and no dependencies, but {handler!r} takes {signature}") from None


def _plain(name: str) -> str:
    named("", name)
    if ":" in name:
        raise ValueError(f"register the part of {name!r} before the colon; its handler gets the rest")
    return name


def by_name(kinds: Iterable[Kind]) -> dict[str, Kind]:
    found: dict[str, Kind] = {}
    for kind in kinds:
        if found.setdefault(kind.name, kind) is not kind:
            raise ValueError(f"two kinds are called {kind.name}")
    readers_of(found)
    return found
