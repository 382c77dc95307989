"""The checkpointer, with LangGraph's own conformance suite and with real graphs."""

import asyncio
import contextvars
import functools
import operator
import random
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any, TypedDict
from unittest.mock import patch

import pytest
from funk_cluster import AsyncEntity, Entity, FunkError, _wire, transaction
from funk_cluster._session import Session
from funk_cluster.langgraph import FunkSaver
from funk_cluster.testing import Cluster
from langchain_core.runnables import RunnableConfig
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

THREAD: RunnableConfig = {"configurable": {"thread_id": "a/thread"}}


def save(saver: FunkSaver, value: bytes) -> None:
    checkpoint = empty_checkpoint()
    checkpoint["channel_values"]["value"], checkpoint["channel_versions"]["value"] = value, saver.get_next_version(None, None)
    saver.put(THREAD, checkpoint, {}, checkpoint["channel_versions"])


def saved(saver: FunkSaver) -> list[int]:
    return [hash(found.checkpoint["channel_values"]["value"]) for found in saver.list(None)]


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("atomic", [False, True])
def test_conformance(key: str, atomic: bool) -> None:
    @checkpointer_test(name="funk")
    async def saver() -> AsyncIterator[FunkSaver]:
        async with transaction(key) as entity:
            entity.delete()
            yield FunkSaver(entity, atomic=atomic)

    report = asyncio.run(validate(saver))
    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base()
    assert sum(result.tests_passed for result in report.results.values()) == 66


@pytest.mark.usefixtures("outside")
def test_a_checkpoint_larger_than_a_commit_is_whole_or_absent(key: str) -> None:
    large, commits = random.Random(1).randbytes(5_000_000), iter(range(1000))

    def fail_fourth_commit(url: str, content: str = "") -> Any:
        if '"/commit"' in content and next(commits) == 3:
            raise FunkError(503, "deliberate")
        return _wire.post(url, content)

    with patch("funk_cluster._session.post", fail_fourth_commit), pytest.raises(FunkError, match="deliberate"), transaction(key) as entity:
        save(FunkSaver(entity), b"small")
        save(FunkSaver(entity), large)
    with pytest.raises(FunkError, match="413"), transaction(key) as entity:
        save(FunkSaver(entity, atomic=True), large)
    with transaction(key) as entity:
        assert saved(FunkSaver(entity)) == [hash(b"small")]
        save(FunkSaver(entity), large)
    with transaction(key) as entity:
        # What it has read it need not write, so a longer version fits one commit.
        saver = FunkSaver(entity, atomic=True)
        assert saved(saver) == [hash(large), hash(b"small")]
        save(saver, large + b"more")
        entity.commit()
        assert saved(FunkSaver(entity.snapshot))[0] == hash(large + b"more")


@pytest.mark.usefixtures("outside")
def test_chunks_are_written_again_after_a_deletion(key: str) -> None:
    with transaction(key) as entity:
        saver = FunkSaver(entity, atomic=True)
        save(saver, bytes(50_000))
        saver.delete_thread("a/thread")
        save(saver, bytes(50_000))
        assert saved(saver) == [hash(bytes(50_000))]


class State(TypedDict):
    text: str


@pytest.mark.usefixtures("outside")
def test_a_synchronous_graph_resumes_and_forks(key: str) -> None:
    def ask(state: State) -> State:
        return {"text": state["text"] + interrupt("what next?")}

    builder = StateGraph[State, None, State, State](State).add_node(ask).add_edge(START, "ask")
    with transaction(key) as entity:
        builder.compile(FunkSaver(entity)).invoke(State(text="a"), THREAD)
    with transaction(key) as entity:
        graph = builder.compile(FunkSaver(entity))
        waiting = graph.get_state(THREAD)
        assert waiting.interrupts[0].value == "what next?"
        answer: Command[Any] = Command(resume="b")
        assert graph.invoke(answer, THREAD) == {"text": "ab"}
        graph.update_state(waiting.config, {"text": "fork"})
        assert [state.values.get("text") for state in graph.get_state_history(THREAD)] == ["fork", "ab", "a", None]


class Chat(TypedDict):
    turns: Annotated[list[str], lambda old, new: (old + new)[-3:]]


def chat(saver: FunkSaver, state: Any = Chat, node: Any = lambda _: {}) -> Any:
    return StateGraph(state).add_node("model", node).add_edge(START, "model").compile(saver)


def stored_bytes(entity: Entity) -> int:
    return sum(map(len, entity._session.run(FunkSaver(entity)._rows("a/thread")._range("", None, None, False, 10_000)).values()))


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("atomic", [False, True])
def test_a_thread_that_keeps_few_checkpoints_stops_growing(key: str, atomic: bool) -> None:
    texts, sizes = [random.Random(number).randbytes(3000).hex() for number in range(8)], []
    for text in texts:
        with transaction(key) as entity:
            saver = FunkSaver(entity, atomic=atomic, keep=1)
            # A subgraph has a new namespace in each turn.
            inner = StateGraph(Chat).add_node("inner", lambda _: {}).add_edge(START, "inner").compile()
            chat(saver, node=inner).invoke({"turns": [text]}, THREAD)
            sizes.append(stored_bytes(entity))
    assert sizes[-1] < sizes[4] * 1.05
    with transaction(key) as entity:
        saver = FunkSaver(entity)
        before = chat(saver).get_state(THREAD).values
        saver.prune(["a/thread"])
        assert chat(saver).get_state(THREAD).values == before and before["turns"][-1] == texts[-1]
        assert len([*chat(saver).get_state_history(THREAD)]) == 1 and stored_bytes(entity) < sizes[-1]


@pytest.mark.usefixtures("outside")
def test_pruning_keeps_what_a_delta_channel_is_rebuilt_from(key: str) -> None:
    class Deltas(TypedDict):
        turns: Annotated[list[int], DeltaChannel(lambda old, new: functools.reduce(operator.add, new, old), snapshot_frequency=4)]

    with transaction(key) as entity:
        graph = chat(FunkSaver(entity, atomic=True, keep=1), Deltas)
        for turn in range(10):
            assert graph.invoke({"turns": [turn]}, THREAD)["turns"] == [*range(turn + 1)]
        assert len([*graph.get_state_history(THREAD)]) < 20


@pytest.mark.usefixtures("outside")
def test_a_turn_that_another_has_overtaken_fails(key: str) -> None:
    async def turn(text: str, node: Any = lambda _: {}) -> Any:
        async with transaction(key) as entity:
            return await chat(FunkSaver(entity), node=node).ainvoke({"turns": [text]}, THREAD, durability="sync")

    async def overtake(_: Chat) -> dict[str, Any]:
        # In a context of its own, or LangGraph would take it for a subgraph.
        await asyncio.create_task(turn("second"), context=contextvars.Context())
        return {}

    with pytest.raises(FunkError, match="another run"):
        asyncio.run(turn("first", overtake))
    assert asyncio.run(turn("third"))["turns"][-2:] == ["second", "third"]


@pytest.mark.usefixtures("outside")
def test_an_atomic_turn_in_a_stream_needs_a_block_that_commits(key: str) -> None:
    async def check(entity: AsyncEntity) -> None:
        with pytest.raises(FunkError, match="async with FunkSaver"):
            await chat(FunkSaver(entity, atomic=True)).ainvoke({"turns": ["lost"]}, THREAD)
        async with FunkSaver(entity, atomic=True) as saver:
            await chat(saver).ainvoke({"turns": ["seen"]}, THREAD)
        assert (await chat(FunkSaver(entity.snapshot)).aget_state(THREAD)).values == {"turns": ["seen"]}

    async def stream() -> None:
        async with transaction(key) as entity:
            await check(entity)

    with patch.object(Session, "is_streaming", True):
        asyncio.run(stream())


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.funk("--key path:1 -- uvicorn conversation:app --port {port} --no-access-log", nodes=3, cwd=Path(__file__).parent / "apps")
def test_200_turns_survive_kills_of_all_nodes(funk: Cluster) -> None:
    funk.retry_for = 300
    with ThreadPoolExecutor(1) as pool:
        for turn in range(200):
            response = pool.submit(funk.post, "/threads/long", params={"text": f"question {turn}"})
            if turn == 100:
                funk.kill()
                funk.restart()
            assert response.result().raise_for_status().json() == 2 * turn + 2
    funk.kill()
    funk.restart()
    messages = funk.get("/threads/long").json()
    assert messages[0::2] == [f"question {turn}" for turn in range(200)]
    assert messages[1::2] == [f"{2 * turn + 1} {'word ' * 600}" for turn in range(200)]
