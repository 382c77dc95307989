"""Handlers that are the same under each framework. `/ROUTE/KEY/NAME` runs the one with that name."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from unittest.mock import patch

from funk_cluster import Entity, FunkError, _wire

posts = patch("funk_cluster._session.post", wraps=_wire.post).start()


@dataclass
class Counter:
    count: int = 0


def run(name: str, entity: Entity) -> str | Iterator[str]:
    result = globals()[name](entity)
    return result if isinstance(result, Iterator) else json.dumps(result)


def calls(_: Entity) -> int:
    count = posts.call_count
    posts.reset_mock()
    return count


def url_file(_: Entity) -> str:
    return os.environ["FUNK_STATE_URL_FILE"]


def only_messages(entity: Entity) -> int:
    entity.require_caller("message")
    return add(entity)


def read(entity: Entity) -> int:
    return entity.get(Counter).count


def exists(entity: Entity) -> bool:
    return entity.get(bytes, None) is not None


def key(entity: Entity) -> str:
    return entity.key


def add(entity: Entity) -> int:
    entity.get(Counter).count += 1
    entity.log("counts", int).append(read(entity))
    return read(entity)


def add_twice(entity: Entity) -> int:
    add(entity)
    entity.commit()
    return add(entity)


def counts(entity: Entity) -> list[int]:
    return [entry.value for entry in entity.log("counts", int).read()]


def grow(entity: Entity) -> int:
    entity.set(entity.get(str) + "é\n" * 5000)
    return len(entity.get(str))


def fail(entity: Entity) -> None:
    add(entity)
    counts(entity)
    raise RuntimeError("deliberate")


def ignore_error(entity: Entity) -> None:
    add(entity)
    entity.map("rows", bytes).put("large", bytes(600_000))
    with suppress(FunkError):
        counts(entity)


def follow(entity: Entity) -> None:
    entity.follow("counts", last=2)


def follow_briefly(entity: Entity) -> None:
    entity.follow("counts", not_before=2, max_age=0.5)


def stream(entity: Entity) -> Iterator[str]:
    def chunks(first: int) -> Iterator[str]:
        yield str(first)
        add(entity)
        entity.rollback()
        second = add(entity)
        entity.commit()
        yield str(second)
        yield str(add(entity))

    return chunks(add(entity))


def stream_stale(entity: Entity) -> Iterator[str]:
    def chunks(counter: Counter) -> Iterator[str]:
        yield "a"
        counter.count += 1

    return chunks(entity.get(Counter))
