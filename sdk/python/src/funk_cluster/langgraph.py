"""A LangGraph checkpointer on an entity. It needs the extra `langgraph`.

The map `langgraph` lists the threads. Each thread has a map of its own, so that one operation deletes it:

    checkpoint/NAMESPACE/ID/            the checkpoint without its values
    value/NAMESPACE/CHANNEL/VERSION/    a channel's value
    writes/NAMESPACE/ID/TASK/           the pending writes of a task
    chunk/DIGEST/                       a part of any of these

A chunk is named by its content, so the versions of a growing conversation share most of theirs. Rows are written after their chunks,
and a checkpoint after its values, so one that takes several commits is visible either whole or not at all.
"""

import base64
import hashlib
import json
import secrets
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from ._collections import BaseMap
from ._entity import AsyncEntity, AsyncSnapshot, Entity, Snapshot
from ._wire import FunkError, Steps, T, escape, unescape

__all__ = ["FunkSaver"]

CHUNK_BYTES = 16 << 10
MAX_INLINE_BYTES = 2 << 10
# A commit holds about 1 MB. This leaves room for the entity's value.
MAX_COMMIT_BYTES = 400 << 10
ROW_OVERHEAD_BYTES = 128
# A batch reads about 16 MiB.
CHUNKS_PER_READ = 256
CHECKPOINTS_PER_READ = 100
ALL = sys.maxsize

Configs = list[RunnableConfig]


def _item(*parts: object) -> str:
    return "".join(f"{escape(str(part))}/" for part in parts)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:40]


def _config(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint}}


def _place(config: RunnableConfig) -> tuple[str, str]:
    return str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns", "")


class FunkSaver(BaseCheckpointSaver[str]):
    """Keeps the threads of a graph in an entity: `builder.compile(checkpointer=FunkSaver(entity))`.

    Each of its operations commits the entity, so a job keeps its progress and holds no lock while a model runs. With `atomic` it never
    commits: the whole run belongs to the request's transaction, and takes effect once. On a snapshot it only reads.
    """

    def __init__(
        self, entity: Entity | AsyncEntity | Snapshot | AsyncSnapshot, *, atomic: bool = False, serde: SerializerProtocol | None = None
    ) -> None:
        super().__init__(serde=serde)
        self._session, self._is_snapshot = entity._session, entity._is_snapshot
        self._commits = not (atomic or self._is_snapshot)
        self._threads = BaseMap(self._session, "langgraph", bytes, self._is_snapshot)
        self._uncommitted_bytes = 0
        self._known: set[tuple[str, str]] = set()
        self._known_generation = self._session.generation

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._run(self._get_tuple(config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await self._arun(self._get_tuple(config))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        for found in self._run(self._find(config, filter, before, limit)):
            if checkpoint := self.get_tuple(found):
                yield checkpoint

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        for found in await self._arun(self._find(config, filter, before, limit)):
            if checkpoint := await self.aget_tuple(found):
                yield checkpoint

    def put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        return self._run(self._put(config, checkpoint, metadata, new_versions))

    async def aput(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        return await self._arun(self._put(config, checkpoint, metadata, new_versions))

    def put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        self._run(self._put_writes(config, writes, task_id, task_path))

    async def aput_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        await self._arun(self._put_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        self._run(self._delete(str(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        await self._arun(self._delete(str(thread_id)))

    def get_next_version(self, current: str | None, channel: None) -> str:
        # The random part keeps the forks of a thread from overwriting each other's values.
        return f"{int(str(current or 0).partition('.')[0]) + 1:016}.{secrets.token_hex(8)}"

    def _run(self, steps: Steps[T]) -> T:
        return self._session.run(self._committed(steps))

    async def _arun(self, steps: Steps[T]) -> T:
        return await self._session.arun(self._committed(steps))

    def _committed(self, steps: Steps[T]) -> Steps[T]:
        result = yield from steps
        yield from self._commit()
        return result

    def _commit(self) -> Steps[None]:
        self._uncommitted_bytes = 0
        if self._commits:
            yield from self._session.end("commit")

    def _rows(self, thread: str) -> BaseMap[bytes]:
        return BaseMap(self._session, f"langgraph.{_digest(escape(thread).encode())}", bytes, self._is_snapshot)

    def _known_chunks(self) -> set[tuple[str, str]]:
        """The chunks that need no write. Once the lock is released, another request may delete them."""
        if self._known_generation != self._session.generation:
            self._known, self._known_generation = set(), self._session.generation
        return self._known

    def _write(self, thread: str, item: str, data: bytes) -> Steps[None]:
        size = len(item) + len(data) + ROW_OVERHEAD_BYTES
        if self._uncommitted_bytes + size > MAX_COMMIT_BYTES:
            yield from self._commit()
        self._uncommitted_bytes += size
        self._rows(thread).put(item, data)

    def _store(self, thread: str, item: str, value: object) -> Steps[None]:
        kind, data = self.serde.dumps_typed(value)
        row: dict[str, Any] = {"type": kind}
        if len(data) <= MAX_INLINE_BYTES:
            row["base64"] = base64.b64encode(data).decode()
        else:
            row["chunks"] = []
            for start in range(0, len(data), CHUNK_BYTES):
                chunk = data[start : start + CHUNK_BYTES]
                row["chunks"].append(digest := _digest(chunk))
                if (thread, digest) not in self._known_chunks():
                    yield from self._write(thread, _item("chunk", digest), chunk)
                    self._known_chunks().add((thread, digest))
        yield from self._write(thread, item, json.dumps(row).encode())

    def _load(self, thread: str, stored: bytes) -> Steps[Any]:
        row = json.loads(stored)
        parts, digests = [base64.b64decode(row.get("base64", ""))], row.get("chunks", [])
        for start in range(0, len(digests), CHUNKS_PER_READ):
            for chunk in (yield from self._rows(thread)._get(*(_item("chunk", d) for d in digests[start : start + CHUNKS_PER_READ]))):
                if chunk is None:
                    raise FunkError(409, "the thread was deleted while it was in use; cancel its job, and delete it again")
                parts.append(chunk)
        self._known_chunks().update((thread, digest) for digest in digests)
        return self.serde.loads_typed((row["type"], b"".join(parts)))

    def _put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> Steps[RunnableConfig]:
        (thread, namespace), values = _place(config), checkpoint["channel_values"]
        for channel, version in new_versions.items():
            if channel in values:
                yield from self._store(thread, _item("value", namespace, channel, version), values[channel])
        record: dict[str, Any] = {
            "checkpoint": {**checkpoint, "channel_values": {}},
            "metadata": get_checkpoint_metadata(config, metadata),
            "parent": get_checkpoint_id(config),
        }
        yield from self._store(thread, _item("checkpoint", namespace, checkpoint["id"]), record)
        self._threads.put(thread, b"")
        return _config(thread, namespace, checkpoint["id"])

    def _put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, path: str) -> Steps[None]:
        # One row holds them all, because LangGraph does not run a task again that has any writes.
        thread, namespace = _place(config)
        item = _item("writes", namespace, get_checkpoint_id(config), task)
        [stored] = yield from self._rows(thread)._get(item)
        merged = {write[2]: write for write in ((yield from self._load(thread, stored)) if stored else ())}
        for position, (channel, value) in enumerate(writes):
            # Only the special writes, such as an interrupt, replace earlier ones.
            if (index := WRITES_IDX_MAP.get(channel, position)) < 0 or index not in merged:
                merged[index] = [path, task, index, channel, value]
        yield from self._store(thread, item, [*merged.values()])

    def _get_tuple(self, config: RunnableConfig) -> Steps[CheckpointTuple | None]:
        thread, namespace = _place(config)
        rows, wanted = self._rows(thread), get_checkpoint_id(config)
        newest = yield from rows._range(_item("checkpoint", namespace) + (_item(wanted) if wanted else ""), None, None, True, 1)
        if not newest:
            return None
        record = yield from self._load(thread, newest.popitem()[1])
        checkpoint, versions = record["checkpoint"], record["checkpoint"]["channel_versions"]
        values = yield from rows._get(*(_item("value", namespace, *version) for version in versions.items()))
        for channel, value in zip(versions, values):
            if value is not None:
                checkpoint["channel_values"][channel] = yield from self._load(thread, value)
        writes = []
        for stored in (yield from rows._range(_item("writes", namespace, checkpoint["id"]), None, None, False, ALL)).values():
            writes += yield from self._load(thread, stored)
        return CheckpointTuple(
            _config(thread, namespace, checkpoint["id"]),
            checkpoint,
            record["metadata"],
            _config(thread, namespace, record["parent"]) if record["parent"] else None,
            [(task, channel, value) for _, task, _, channel, value in sorted(writes, key=lambda write: write[:3])],
        )

    def _find(
        self, config: RunnableConfig | None, filter: dict[str, Any] | None, before: RunnableConfig | None, limit: int | None
    ) -> Steps[Configs]:
        """The matching checkpoints, newest first. Their values are loaded one by one, because together they may be huge."""
        wanted, end = config["configurable"] if config else {}, get_checkpoint_id(before) if before else None
        threads = [str(wanted["thread_id"])] if "thread_id" in wanted else [*(yield from self._threads._range("", None, None, False, ALL))]
        is_ordered = wanted.get("checkpoint_ns") is not None
        prefix = _item("checkpoint", wanted["checkpoint_ns"]) if is_ordered else _item("checkpoint")
        found: list[tuple[str, str, str]] = []
        for thread in threads:
            item, enough = None, len(found) + limit if is_ordered and limit is not None else ALL
            while len(found) < enough and (page := (yield from self._rows(thread)._range(prefix, None, item, True, CHECKPOINTS_PER_READ))):
                for item, stored in page.items():
                    _, namespace, checkpoint, _ = map(unescape, item.split("/"))
                    if (end and checkpoint >= end) or checkpoint != (wanted.get("checkpoint_id") or checkpoint):
                        continue
                    metadata = (yield from self._load(thread, stored))["metadata"] if filter else {}
                    if all(metadata.get(name) == value for name, value in (filter or {}).items()):
                        found.append((checkpoint, thread, namespace))
        return [_config(thread, namespace, checkpoint) for checkpoint, thread, namespace in sorted(found, reverse=True)[:limit]]

    def _delete(self, thread: str) -> Steps[None]:
        self._rows(thread).clear()
        self._threads.delete(thread)
        self._session.generation += 1
        yield from ()
