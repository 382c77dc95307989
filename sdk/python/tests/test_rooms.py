"""Readers of logs, and transactions that queue for one entity."""

import asyncio
import resource
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from funk_cluster import FunkError, Log, LogEnded, LogTrimmed, _backlog, _collections, _wire, transaction
from funk_cluster.testing import Cluster, start
from websockets import ConnectionClosed, InvalidStatus
from websockets.asyncio.client import ClientConnection, connect


def post(key: str, *texts: str, keep: int = 100) -> Log[str]:
    with transaction(key) as room:
        posts = room.log("posts", str)
        for text in texts:
            posts.append(text)
        posts.keep_last(keep)
    return posts


@pytest.mark.usefixtures("outside")
def test_no_reader_gets_the_entries_of_the_next_entity_with_its_key(key: str) -> None:
    post(key, "ours")
    posts = post(key)
    reading = posts.tail()
    first = next(reading)
    with transaction(key) as room:
        room.delete()
    post(key, "theirs", "theirs")
    for read in (lambda: next(reading), lambda: next(posts.tail()), lambda: posts.wait(), lambda: posts.wait(first.id)):
        with pytest.raises(LogEnded):
            read()


@pytest.mark.usefixtures("outside")
def test_a_reader_of_the_entity_that_it_has_created_ends_with_that_entity(key: str) -> None:
    posts = post(key, "ours")
    with transaction(key) as room:
        room.delete()
    post(key, "theirs")
    with pytest.raises(LogEnded):
        next(posts.tail())


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("has_access", [None, False, True])
def test_a_reader_of_an_empty_key_is_authorised_again_for_the_entity_that_appears(key: str, monkeypatch: pytest.MonkeyPatch, has_access: bool | None) -> None:
    def timeouts() -> Iterator[float]:
        # The entity appears after the first request has found the key empty.
        yield 0
        post(key, "theirs")
        yield 60

    each = timeouts()
    monkeypatch.setattr(_collections.Authorisation, "wait_timeout", lambda _: next(each))
    with transaction(key) as room:
        reading = room.log("posts", str).tail(recheck=None if has_access is None else lambda: has_access)
    with nullcontext() if has_access else pytest.raises(LogEnded):
        assert next(reading).value == "theirs"


@pytest.mark.usefixtures("outside")
def test_a_waiting_reader_ends_when_its_entity_expires(key: str) -> None:
    async def read() -> None:
        async with transaction(key) as room:
            posts = room.log("posts", str)
        async for _ in posts.tail():
            async with transaction(key) as room:
                room.set_expiry(after=0.05)

    post(key, "ours")
    with pytest.raises(LogEnded):
        asyncio.run(read())


@pytest.mark.usefixtures("outside")
def test_a_tail_ends_unless_its_reader_is_authorised_again(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_as_member() -> None:
        async with transaction(key) as room:
            room.map("members", bool).put("bob", True)
            await room.commit()
            members = room.snapshot.map("members", bool)
            async for entry in room.log("posts", str).tail(recheck=lambda: members.get("bob")):
                seen.append(entry.value)
                if entry.value == "b":
                    room.map("members", bool).delete("bob")
                    await room.commit()

    # Each entry needs a new authorisation.
    monkeypatch.setattr(_collections, "MIN_READER_AGE", 0)
    monkeypatch.setattr(_collections, "MAX_READER_AGE", 0)
    posts, seen = post(key, "a", "b", "c"), list[str]()
    last = next(posts.tail(recheck=lambda: True))
    for reading in (posts.tail(), posts.tail(last.id, recheck=lambda: False), post(f"{key}-quiet").tail()):
        with pytest.raises(LogEnded, match="recheck"):
            next(reading)
    with pytest.raises(LogEnded, match="recheck"):
        asyncio.run(read_as_member())
    assert seen == ["a", "b"]


@pytest.mark.usefixtures("outside")
def test_a_gap_is_raised_or_reported_before_the_next_entry(key: str) -> None:
    posts = post(key, "a")
    [first] = posts.wait()
    post(key, "b", "c", keep=1)
    with pytest.raises(LogTrimmed):
        posts.wait(first.id)
    with pytest.raises(LogTrimmed):
        next(posts.tail(first.id))
    seen: list[str] = []
    seen.append(next(posts.tail(first.id, on_gap=lambda: seen.append("gap"))).value)

    async def report() -> None:
        seen.append("gap")

    async def read() -> None:
        async with transaction(key) as room:
            seen.extend(entry.value for entry in await room.log("posts", str).wait(first.id, on_gap=report))

    asyncio.run(read())
    assert seen == ["gap", "c"] * 2


@pytest.mark.usefixtures("outside")
def test_a_socket_whose_log_has_ended_does_not_revive_its_entity(fastapi: Cluster, key: str) -> None:
    async def visit() -> None:
        async with connect(f"ws{fastapi.url[4:]}/url/{key}/tail", proxy=None) as socket:
            assert await socket.recv() == "ours"
            async with transaction(key) as room:
                room.delete()
            assert await socket.recv() == "ended"
            with pytest.raises(ConnectionClosed):
                await socket.recv()

    post(key, "ours")
    asyncio.run(visit())
    with transaction(key) as room:
        assert room.map("left", int).length() == 0


@pytest.fixture
def paths() -> Iterator[list[str]]:
    """The last segment of each request that the test's tasks send to the proxy."""
    sent: list[str] = []
    perform = _wire._aperform

    async def record(step: _wire.Step) -> object:
        if isinstance(step, _wire.Exchange):
            sent.append(step.request.url.partition("?")[0].rpartition("/")[2])
        return await perform(step)

    with patch.object(_wire, "_aperform", record):
        yield sent


@pytest.mark.usefixtures("outside")
def test_queued_saves_take_one_request_each_and_fail_alone(key: str, paths: list[str]) -> None:
    async def save(number: int) -> None:
        async with transaction(key) as room:
            # Lets the others queue. A request does not yield if its response is already there.
            await asyncio.sleep(0)
            room.log("saves", int).append(number)
            for item in "abc" * (number == 5):
                room.map("too-large", bytes).put(item, bytes(400_000))

    async def save_all() -> list[BaseException | None]:
        return await asyncio.gather(*map(save, range(30)), return_exceptions=True)

    errors = {number: error.status for number, error in enumerate(asyncio.run(save_all())) if isinstance(error, FunkError)}
    assert errors == {5: 413}
    assert paths.count("submit") == 29 and len(paths) < 36
    with transaction(key) as room:
        assert [entry.value for entry in room.log("saves", int).read()] == [*range(5), *range(6, 30)]


@pytest.mark.usefixtures("outside")
def test_a_backlog_of_writes_is_merged_and_each_keeps_its_place_and_its_outcome(key: str, paths: list[str]) -> None:
    invalid, raises, outdated, reads = 2, 4, 6, (8, 100)
    stored = [number for number in range(300) if number not in (invalid, raises, outdated)]

    async def save(number: int) -> None:
        async with transaction(key, 1 << 40 if number == outdated else None) as room:
            if number in reads:
                assert await room.log("saves", int).indexes() == range(stored.index(number))
            room.log("saves", int).append(number)
            if number == invalid:
                room.map("rows", int).put("long" * 1000, 0)
            if number == raises:
                raise FunkError(409, "deliberate")

    async def save_all() -> list[Any]:
        return await asyncio.gather(*map(save, range(300)), return_exceptions=True)

    with patch.object(_backlog, "MAX_DELAY", 0.5):
        errors = {number: error.status for number, error in enumerate(asyncio.run(save_all())) if error}
    assert errors == {invalid: 413, raises: 409, outdated: 412}
    assert len(paths) < 150
    with transaction(key) as room:
        assert [entry.value for entry in room.log("saves", int).read(limit=300)] == stored


@pytest.mark.parametrize("pipelined", [False, True])
@pytest.mark.usefixtures("outside")
def test_queued_updates_lose_nothing_when_one_is_cancelled(key: str, pipelined: bool) -> None:
    tasks: list[asyncio.Task[None]] = []

    async def add(number: int) -> None:
        async with transaction(key, pipelined=pipelined) as counter:
            await asyncio.sleep(0)
            counter.set(await counter.get(int) + 1)
            if number == 3:
                # By then this transaction has asked the proxy to begin the next.
                asyncio.get_running_loop().call_soon(tasks[4].cancel)

    async def add_all() -> None:
        tasks.extend(asyncio.create_task(add(number)) for number in range(10))
        await asyncio.wait(tasks)

    asyncio.run(add_all())
    with transaction(key) as counter:
        assert counter.get(int) == 9


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("how", ["handler", "transaction"])
def test_a_graceful_restart_stores_the_saves_of_3000_sockets(how: str) -> None:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))

    async def join(url: str) -> ClientConnection:
        while True:
            # An overloaded proxy responds with 503.
            with suppress(InvalidStatus):
                return await connect(url, proxy=None, compression=None, ping_interval=None, open_timeout=60)

    async def restart_full_room(funk: Cluster) -> None:
        url = f"ws{funk.url[4:]}/rooms/a/{how}"
        sockets = []
        for first in range(0, 3000, 10):
            sockets += await asyncio.gather(*(join(f"{url}/{first + user}") for user in range(10)))
        await asyncio.to_thread(funk.restart, funk.get("/rooms/a").headers["funk-owner"])
        await asyncio.gather(*(socket.close() for socket in sockets))

    # The result must not depend on the speed of the machine or the build.
    command = "--shards 4 --hang-timeout 60 --failover 5 --shutdown-timeout 60 -- uvicorn saves:app --port {port} --log-level warning"
    with start(command, nodes=3, cwd=Path(__file__).parent / "apps") as funk:
        asyncio.run(restart_full_room(funk))
        assert funk.get("/rooms/a").json() == 3000
