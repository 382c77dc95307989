"""A LangGraph checkpointer on an entity. It needs the extra `langgraph`.

The map `langgraph` lists the threads. Each thread has a map of its own, so that one operation deletes it:

    checkpoint/NAMESPACE/ID/            the checkpoint without its values
    value/NAMESPACE/CHANNEL/VERSION/    a channel's value
    writes/NAMESPACE/ID/TASK/           the pending writes of a task
    chunk/DIGEST/                       a part of any of these

A chunk is named by its content, so the versions of a growing conversation share most of theirs. Rows are written after their chunks,
and a checkpoint after its values, so one that takes several commits is visible either whole or not at all.
Pruning deletes them in the opposite order.
"""

import base64
import hashlib
import json
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, Self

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

from ._collections import ALL, BaseMap
from ._entity import AsyncEntity, AsyncSnapshot, Entity, Snapshot
from ._session import Handle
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

Configs = list[RunnableConfig]


def _item(*parts: object) -> str:
    return "".join(f"{escape(str(part))}/" for part in parts)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:40]


def _config(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint}}


def _checkpoint_of(rows: dict[str, bytes]) -> str | None:
    return next((_parts(item)[2] for item in rows), None)


def _parts(item: str) -> list[str]:
    return [*map(unescape, item.split("/"))]


def _place(config: RunnableConfig) -> tuple[str, str]:
    return str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns", "")


def _values(records: dict[tuple[str, str], Any], places: set[tuple[str, str]]) -> set[str]:
    return {_item("value", place[0], *version) for place in places for version in records[place]["checkpoint"]["channel_versions"].items()}


def _kept(records: dict[tuple[str, str], Any], rows: dict[str, bytes], keep: int, parent: str | None) -> set[tuple[str, str]]:
    """The checkpoints that pruning keeps, by namespace and id. `records` has the newest of each namespace first."""
    kept = {place for _, places in groupby(records, lambda place: place[0]) for place in islice(places, keep)}
    if parent:
        kept |= records.keys() & {("", parent)}
        # Each run of a subgraph has a namespace of its own, which only its checkpoint in the root can resume.
        roots = {None, *(checkpoint for namespace, checkpoint in kept if not namespace)}
        kept = {place for place in kept if ":" not in place[0] or records[place]["metadata"].get("parents", {}).get("") in roots}
    for namespace, checkpoint in [*kept]:
        # A DeltaChannel is rebuilt from the writes since the last ancestor that has its value.
        record = records[namespace, checkpoint]
        missing = {*(record["metadata"].get("counters_since_delta_snapshot") or ())}
        while True:
            versions = record["checkpoint"]["channel_versions"]
            missing = {name for name in missing if name in versions and _item("value", namespace, name, versions[name]) not in rows}
            if not missing or (namespace, record["parent"]) not in records:
                break
            kept.add((namespace, record["parent"]))
            record = records[namespace, record["parent"]]
    return kept


class FunkSaver(Handle, BaseCheckpointSaver[str]):
    """Keeps the threads of a graph in an entity: `builder.compile(checkpointer=FunkSaver(entity))`.

    - **A long run in a job:** `FunkSaver(entity)`. Each operation commits the entity, with your own changes so far. So the job keeps its
      progress, and holds no lock while a model runs. A checkpoint may span many commits, and appears whole or not at all. If a repeated job
      finds its input in the state, invoke the graph with `None` to resume. A run fails with 409 if another has written to its thread meanwhile.
    - **A short turn in a request:** `FunkSaver(entity, atomic=True)`. The run belongs to the request's transaction, so turns run one at a time
      and take effect once. Each must end within `--deadline` and `--lock-timeout`, and add less than 1 MB.
    - **A short turn in a stream or a WebSocket:** `async with FunkSaver(entity, atomic=True) as saver`. The end of the block commits, so send
      `[DONE]` after it. Without the block such a turn fails, because its client could leave before the commit.
    - **Showing a thread:** `FunkSaver(entity.snapshot)` reads without the lock.

    A thread keeps all its checkpoints unless you call `prune`, or set `keep`. With `keep=N`, each new turn first deletes all but the last N,
    and those of finished subgraphs. Both keep the ancestors from which a `DeltaChannel` is rebuilt.

    Large values are stored as chunks of 16 KiB, which their versions share. An entity holds up to 126 threads.

    The saver passes the required tests of `langgraph-checkpoint-conformance` 0.0.2, and those for `prune`. It lacks the optional
    `copy_thread`, `delete_for_runs` and transcripts.
    """

    def __init__(
        self,
        entity: Entity | AsyncEntity | Snapshot | AsyncSnapshot,
        *,
        atomic: bool = False,
        keep: int | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        super().__init__(serde=serde)
        if keep is not None and keep < 1:
            raise ValueError("keep at least one checkpoint")
        self._keep = keep
        # Shared with the shallow copies that LangGraph makes.
        self._blocks: set[object] = set()
        # By thread and checkpoint: the newest checkpoint of the thread when this saver read or wrote that one.
        self._newest_seen: dict[tuple[str, str | None], str | None] = {}
        self._origin, self._is_snapshot = entity._session, entity._is_snapshot
        self._commits = not (atomic or self._is_snapshot)
        self._threads = BaseMap(self._session, "langgraph", bytes, self._is_snapshot)
        self._uncommitted_bytes = 0
        self._known: set[tuple[str, str]] = set()
        self._known_generation = self._session.generation

    def __enter__(self) -> Self:
        self._blocks.add(self)
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._blocks.discard(self)
        self._session.run(self._session.end("rollback" if error else "commit"))

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._blocks.discard(self)
        await self._session.arun(self._session.end("rollback" if error else "commit"))

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """The checkpoint that `config` names, or else the latest of its thread."""
        return self._run(self._get_tuple(config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """The checkpoint that `config` names, or else the latest of its thread."""
        return await self._arun(self._get_tuple(config))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yields the matching checkpoints, newest first."""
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
        """Yields the matching checkpoints, newest first."""
        for found in await self._arun(self._find(config, filter, before, limit)):
            if checkpoint := await self.aget_tuple(found):
                yield checkpoint

    def put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        """Stores a checkpoint, and returns the config that names it."""
        return self._run(self._put(config, checkpoint, metadata, new_versions))

    async def aput(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        """Stores a checkpoint, and returns the config that names it."""
        return await self._arun(self._put(config, checkpoint, metadata, new_versions))

    def put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        """Stores the pending writes of a task."""
        self._run(self._put_writes(config, writes, task_id, task_path))

    async def aput_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        """Stores the pending writes of a task."""
        await self._arun(self._put_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        """Deletes all checkpoints and writes of a thread."""
        self._run(self._delete(str(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        """Deletes all checkpoints and writes of a thread."""
        await self._arun(self._delete(str(thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Deletes the older checkpoints of these threads, or all of them, as `strategy` says."""
        self._run(self._prune_all(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Deletes the older checkpoints of these threads, or all of them, as `strategy` says."""
        await self._arun(self._prune_all(thread_ids, strategy))

    def get_next_version(self, current: str | None, channel: None) -> str:
        """The version of a channel that follows `current`."""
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

    def _reserve(self, item: str, data: bytes = b"") -> Steps[None]:
        """Precedes each change of a row."""
        if not self._commits and not self._blocks and self._session.is_streaming:
            problem = "a client that has seen this turn in full could disconnect before it is committed"
            raise FunkError(500, f"{problem}; run it in `async with FunkSaver(entity, atomic=True) as saver`, and send its end afterwards")
        size = len(item) + len(data) + ROW_OVERHEAD_BYTES
        if self._uncommitted_bytes + size > MAX_COMMIT_BYTES:
            yield from self._commit()
        self._uncommitted_bytes += size

    def _store(self, thread: str, item: str, value: object) -> Steps[None]:
        row = yield from self._pack(thread, item, value)
        self._rows(thread).put(item, row)

    def _pack(self, thread: str, item: str, value: object) -> Steps[bytes]:
        """Writes the chunks of a value, and returns its row, which fits the open transaction."""
        generation = self._session.generation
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
                    yield from self._reserve(_item("chunk", digest), chunk)
                    self._rows(thread).put(_item("chunk", digest), chunk)
                    self._known_chunks().add((thread, digest))
        yield from self._reserve(item, encoded := json.dumps(row).encode())
        # Between two commits, another request may have pruned a chunk that no row referred to yet.
        if generation != self._session.generation:
            yield from self._chunks(thread, row.get("chunks", []))
        return encoded

    def _chunks(self, thread: str, digests: Sequence[str]) -> Steps[bytes]:
        parts = []
        for start in range(0, len(digests), CHUNKS_PER_READ):
            for chunk in (yield from self._rows(thread)._get(*(_item("chunk", d) for d in digests[start : start + CHUNKS_PER_READ]))):
                if chunk is None:
                    raise FunkError(409, "the thread was deleted or pruned while it was in use; cancel its job first")
                parts.append(chunk)
        self._known_chunks().update((thread, digest) for digest in digests)
        return b"".join(parts)

    def _load(self, thread: str, stored: bytes) -> Steps[Any]:
        row = json.loads(stored)
        data = base64.b64decode(row.get("base64", "")) + (yield from self._chunks(thread, row.get("chunks", [])))
        return self.serde.loads_typed((row["type"], data))

    def _put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> Steps[RunnableConfig]:
        (thread, namespace), values = _place(config), checkpoint["channel_values"]
        parent = get_checkpoint_id(config)
        if not namespace and self._keep and parent and metadata.get("source") == "input":
            yield from self._check_newest(thread, parent)
            yield from self._prune(thread, self._keep, parent)
        for channel, version in new_versions.items():
            if channel in values:
                yield from self._store(thread, _item("value", namespace, channel, version), values[channel])
        record: dict[str, Any] = {
            "checkpoint": {**checkpoint, "channel_values": {}},
            "metadata": get_checkpoint_metadata(config, metadata),
            "parent": parent,
        }
        item = _item("checkpoint", namespace, checkpoint["id"])
        row = yield from self._pack(thread, item, record)
        # No commit separates the check from the write.
        if not namespace and (thread, parent) in self._newest_seen:
            newest = yield from self._check_newest(thread, parent)
            self._newest_seen[thread, checkpoint["id"]] = max(newest or "", checkpoint["id"])
        self._rows(thread).put(item, row)
        self._threads.put(thread, b"")
        return _config(thread, namespace, checkpoint["id"])

    def _newest(self, thread: str) -> Steps[str | None]:
        return _checkpoint_of((yield from self._rows(thread)._range(_item("checkpoint", ""), None, None, True, 1)))

    def _check_newest(self, thread: str, parent: str | None) -> Steps[str | None]:
        """Two runs that continue one checkpoint would fork the thread, and the next run would see only one of them."""
        newest = yield from self._newest(thread)
        is_pruned = parent and parent != newest and (yield from self._rows(thread)._get(_item("checkpoint", "", parent))) == [None]
        if self._newest_seen.get((thread, parent), newest) != newest or is_pruned:
            self._session.failure = FunkError(409, "another run has written to this thread meanwhile; repeat the turn, or use `atomic`")
            raise self._session.failure
        return newest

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
        if not namespace and not self._is_snapshot:
            found = _checkpoint_of(newest)
            self._newest_seen[thread, found] = (yield from self._newest(thread)) if wanted else found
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
                    _, namespace, checkpoint, _ = _parts(item)
                    if (end and checkpoint >= end) or checkpoint != (wanted.get("checkpoint_id") or checkpoint):
                        continue
                    metadata = (yield from self._load(thread, stored))["metadata"] if filter else {}
                    if all(metadata.get(name) == value for name, value in (filter or {}).items()):
                        found.append((checkpoint, thread, namespace))
        return [_config(thread, namespace, checkpoint) for checkpoint, thread, namespace in sorted(found, reverse=True)[:limit]]

    def _prune_all(self, threads: Sequence[str], strategy: str) -> Steps[None]:
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"the strategy is 'keep_latest' or 'delete', not {strategy!r}")
        for thread in map(str, threads):
            yield from self._delete(thread) if strategy == "delete" else self._prune(thread, 1)

    def _prune(self, thread: str, keep: int, parent: str | None = None) -> Steps[None]:
        """Keeps the newest checkpoints of each namespace. A run that begins at `parent` also keeps that, and drops finished subgraphs."""
        rows, stored = self._rows(thread), dict[str, bytes]()
        for prefix in ("checkpoint", "writes", "value"):
            stored |= yield from rows._range(_item(prefix), None, None, True, ALL)
        records: dict[tuple[str, str], Any] = {}
        for item, row in stored.items():
            if item.startswith(_item("checkpoint")):
                records[_parts(item)[1], _parts(item)[2]] = yield from self._load(thread, row)
        kept = _kept(records, stored, keep, parent)
        places = records.keys() - kept
        # Only what a dropped checkpoint refers to: other rows may belong to one that is being written.
        values = _values(records, places) - _values(records, kept)
        dropped = [item for item in stored if (item in values if item.startswith("value") else tuple(_parts(item)[1:3]) in places)]
        removed = [json.loads(stored.pop(item)) for item in dropped]
        used = {digest for row in stored.values() for digest in json.loads(row).get("chunks", ())}
        unused = {digest for row in removed for digest in row.get("chunks", ())} - used
        self._known_chunks().difference_update((thread, digest) for digest in unused)
        generation = self._session.generation
        for item in dropped:
            yield from self._reserve(item)
            rows.delete(item)
        # After a commit, another run may have begun to use a chunk again.
        while unused:
            if generation != self._session.generation:
                for prefix in ("checkpoint", "writes", "value"):
                    for row in (yield from rows._range(_item(prefix), None, None, False, ALL)).values():
                        unused.difference_update(json.loads(row).get("chunks", ()))
                generation = self._session.generation
                continue
            item = _item("chunk", digest := next(iter(unused)))
            yield from self._reserve(item)
            if generation == self._session.generation:
                rows.delete(item)
                unused.remove(digest)

    def _delete(self, thread: str) -> Steps[None]:
        self._newest_seen.clear()
        self._rows(thread).clear()
        self._threads.delete(thread)
        self._session.generation = object()
        yield from ()
