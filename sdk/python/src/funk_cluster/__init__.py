"""Durable state for programs behind `funk proxy --state`. The modules `fastapi`, `asgi` and `wsgi` give a request its entity."""

from ._client import AsyncClient, Client
from ._collections import AsyncLog, AsyncMap, Entry, Log, Map
from ._entity import AsyncEntity, AsyncSnapshot, Entity, Snapshot, transaction
from ._wire import FunkError

__all__ = [
    "AsyncClient",
    "AsyncEntity",
    "AsyncLog",
    "AsyncMap",
    "AsyncSnapshot",
    "Client",
    "Entity",
    "Entry",
    "FunkError",
    "Log",
    "Map",
    "Snapshot",
    "transaction",
]
