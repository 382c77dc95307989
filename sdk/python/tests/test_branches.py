"""Jobs with many parallel steps. A scripted proxy lets these tests count work instead of measuring time."""

import asyncio
import contextvars
from collections import Counter
from dataclasses import dataclass
from typing import Any

import pytest
from funk_cluster import Kind, _attempt, _order, _running, _wire
from funk_cluster._attempt import NOT_STORED, PENDING, Attempt, Reply
from funk_cluster._due import Due
from funk_cluster._mutex import Mutex
from funk_cluster._order import Order
from funk_cluster._session import Session, Suspended
from funk_cluster._tries import Try

BRANCHES = 50
ROUND_TRIP = 0.001


def run_branches(monkeypatch: pytest.MonkeyPatch, status: int, action: _attempt.Action) -> list[Any]:
    """The outcome of each step. Fails a step once the pauses or the requests are out of proportion to the branches."""
    counts: Counter[str] = Counter()
    perform = _wire._aperform

    def count(work: str) -> None:
        counts[work] += 1
        assert counts[work] < 20 * BRANCHES, f"too many {work}"

    async def pause(step: _wire.Step) -> object:
        count("pauses")
        return await perform(step)

    async def respond(*_: object) -> Reply:
        count("requests")
        await asyncio.sleep(ROUND_TRIP)
        return {"status": status, "text": "id"}

    monkeypatch.setattr(_wire, "_aperform", pause)
    monkeypatch.setattr(Attempt, "_run", respond)
    monkeypatch.setattr(Due, "watch", lambda _: None)
    session = Session("key", 1, "http://127.0.0.1:1/state")
    attempt = Attempt(session)

    async def gather() -> list[Any]:
        return await asyncio.gather(*(attempt.step(f"step-{number}", action, str) for number in range(BRANCHES)), return_exceptions=True)

    outcomes = asyncio.run(gather())
    assert attempt.error is None
    return outcomes


def test_a_step_does_not_wake_all_others(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_branches(monkeypatch, NOT_STORED, str) == ["id"] * BRANCHES


def received(turns: list[int]) -> list[int]:
    """The order in which tasks get these turns. Those with lower turns have further to go before they report."""
    order, reported = Order(bool, bool), []

    async def branch(turn: int) -> None:
        if not order.take(turn):
            await order.wait(turn)
        for _ in range(3 - turn % 3):
            await asyncio.sleep(0)
        reported.append(turn)

    async def gather() -> None:
        await asyncio.gather(*map(branch, turns))

    asyncio.run(gather())
    return reported


def test_an_outcome_wakes_only_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses, perform = [], _wire._aperform

    async def pause(step: _wire.Step) -> object:
        pauses.append(step)
        return await perform(step)

    monkeypatch.setattr(_wire, "_aperform", pause)
    assert received([*reversed(range(BRANCHES))]) == [*range(BRANCHES)]
    assert len(pauses) < 5 * BRANCHES


def test_an_outcome_that_no_branch_asks_for_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_order, "GAP_TIME", ROUND_TRIP)
    assert received([5, 2, 3]) == [2, 3, 5]


def test_an_attempt_ends_once_all_its_steps_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_attempt, "POLL_INTERVAL", ROUND_TRIP)
    monkeypatch.setattr(_attempt, "BRANCH_TIME", 0)
    assert {type(outcome) for outcome in run_branches(monkeypatch, PENDING, str)} == {Suspended}


def test_a_waiter_that_is_cancelled_after_its_wake_up_wakes_the_next() -> None:
    mutex = Mutex(is_fair=True)
    _, _, last = (next(mutex.acquire(owner), None) for owner in range(3))
    assert isinstance(last, _wire.Pause) and last.until
    mutex.release(0)
    assert not last.until.done()
    mutex.release(1)
    assert last.until.done()


@dataclass
class Ping:
    pass


@pytest.mark.parametrize("names_caller", [True, False])
@pytest.mark.parametrize("is_in_abandoned_try", [True, False])
def test_outcomes_wait_only_for_the_calls_of_the_jobs_own_code(names_caller: bool, is_in_abandoned_try: bool) -> None:
    kind, session = Kind("pinged", int), Session("key", 1, "http://127.0.0.1:1/state")
    kind.on(Ping)(lambda entity, ping: None)
    session.caller, session.has_cause = "job", True
    attempt = Attempt(session)

    def check() -> None:
        _running.begin_request(session, lambda _: "")
        if is_in_abandoned_try:
            _running.step_try.set(Try(session, "step", b"id 1"))
        call = kind._call(session if names_caller else None, "other", Ping(), None, None)
        next(call)
        assert attempt._is_calling() is not is_in_abandoned_try
        call.close()
        assert not attempt._is_calling()

    contextvars.copy_context().run(check)
