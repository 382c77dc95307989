"""Durable state for programs behind `funk proxy --state`.

Begin with `Kind`, which names a set of entities and registers their handlers. An `async def` handler gets an `AsyncEntity` or an `AsyncJob`,
and a `def` handler an `Entity` or a `Job`. Writes are buffered, and are not awaited. A duration is a number of seconds or a `timedelta`.

- `funk_cluster.fastapi`, `funk_cluster.asgi` and `funk_cluster.wsgi` give a request its entity.
- `funk_cluster.pytest_plugin` and `funk_cluster.testing` start clusters for tests.
- `funk_cluster.langgraph` has a checkpointer.
"""

from ._calls import CallError
from ._changes import Change, ChangePage
from ._client import AsyncClient, Client
from ._collections import AsyncLog, AsyncMap, Entry, Log, LogEnded, LogTrimmed, Map
from ._entity import AsyncEntity, AsyncSnapshot, Entity, Snapshot, transaction
from ._errors import GiveUp, JobFailed, StepConflict, StepTimeout
from ._job import AsyncJob, Job, Winner
from ._kind import Kind
from ._limits import Limit
from ._messages import Call, message
from ._query import Found, Index, Page, QueryError
from ._rejections import Rejection
from ._steps import Step
from ._terms import Term
from ._times import check_cron, check_cron_sync
from ._unread import UnreadSignal
from ._wire import FunkError

__all__ = [
    "AsyncClient",
    "AsyncEntity",
    "AsyncJob",
    "AsyncLog",
    "AsyncMap",
    "AsyncSnapshot",
    "Call",
    "CallError",
    "Change",
    "ChangePage",
    "Client",
    "Entity",
    "Entry",
    "Found",
    "FunkError",
    "GiveUp",
    "Index",
    "Job",
    "JobFailed",
    "Kind",
    "Limit",
    "Log",
    "LogEnded",
    "LogTrimmed",
    "Map",
    "Page",
    "QueryError",
    "Rejection",
    "Snapshot",
    "Step",
    "StepConflict",
    "StepTimeout",
    "Term",
    "UnreadSignal",
    "Winner",
    "check_cron",
    "check_cron_sync",
    "message",
    "transaction",
]
