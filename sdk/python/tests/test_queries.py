"""Terms, indexes and listings."""

import asyncio
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from funk_cluster import FunkError, Kind, QueryError, Term, transaction
from funk_cluster._terms import encode
from funk_cluster.testing import Cluster
from hypothesis import given
from hypothesis import strategies as st
from processes import Count, Ticket, by_price, by_tag, tickets

CLIENT = {"authorization": "ann", "x-forwarded-proto": "https"}
INTEGERS = st.integers(-(2**63), 2**64 - 1)
NUMBERS = INTEGERS | st.floats(allow_nan=False, allow_infinity=False)
TEXTS = st.text("\0\1\2aé\uffff😀", max_size=3)
TIMES = st.integers(-(10**13), 10**13).map(lambda ms: datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms))
COMPARABLE = [NUMBERS, TIMES, st.tuples(TEXTS, NUMBERS), st.lists(st.tuples(TEXTS), max_size=2).map(tuple)]


class Status(Enum):
    UNPAID = "unpaid"


@pytest.mark.parametrize(
    ("term", "expected"),
    [
        ("unpaid", "unpaid"),
        (Status.UNPAID, "unpaid"),
        (True, "true"),
        (0, "8000000000000000"),
        (-0.0, "8000000000000000"),
        (1, "bff0000000000000"),
        (1.0, "bff0000000000000"),
        (-2.5, "3ffbffffffffffff"),
        (2**53 + 1, "c340000000000000001"),
        (2**64 - 1, "c3efffffffffffff7ff"),
        (datetime(1970, 1, 1, 1, 0, 1, 900, timezone(timedelta(hours=1))), "c08f400000000000"),
        (timedelta(seconds=1), "c08f400000000000"),
        (("a", 1), "a\0bff0000000000000\0"),
        (("\0\1",), "\1\1\1\2\0"),
        (date(2026, 1, 2), "2026-01-02"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    ],
)
def test_terms_have_the_bytes_of_the_manual(term: Term, expected: str) -> None:
    assert encode(term) == expected.encode()


@pytest.mark.parametrize("term", [None, math.nan, math.inf, 2**64, datetime(2026, 1, 1), Ticket(), ["a"], ("a", None)])
def test_what_is_no_term_is_rejected(term: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="is no term"):
        encode(term)


@given(
    st.one_of([st.tuples(same, same) for same in COMPARABLE])
    | st.builds(lambda a, step: (a, min(max(a + step, -(2**63)), 2**64 - 1)), INTEGERS, st.integers(-3000, 3000))
    | INTEGERS.map(lambda a: (a, float(a)))
)
def test_terms_sort_like_their_values(pair: tuple[Any, Any]) -> None:
    a, b = pair
    assert (encode(a) < encode(b), encode(a) == encode(b)) == (a < b, a == b)


def store(kind: Kind, key: str, value: object) -> None:
    with transaction(key, kind=kind) as entity:
        entity.set(value)


@pytest.mark.usefixtures("outside")
def test_queries_follow_the_values(key: str) -> None:
    a, b, c, d = keys = [f"{key}/{name}" for name in ("a +", "b%", "c&", "é")]
    tag = f"{key} +%\n&"
    for name, price in zip(keys, (-1, 2.5, 10, 100)):
        store(tickets, name, Ticket(key, price, [tag, f"{tag}{price}"]))
    assert by_tag.find_sync(equal=tag).keys() == keys
    assert by_tag.find_sync(prefix=f"{tag}1").keys() == [c, d]
    assert by_price.find_sync(from_=(key, 2.5), before=(key, 100)).keys() == [b, c]
    assert by_price.find_sync(after=(key, 2.5), through=(key, 100), before=None).keys() == [c, d]
    first = asyncio.run(by_price.find(prefix=(key,), reverse=True, limit=3, states=Ticket))
    assert [(found.key, found.value.price) for found in first.entries] == [(d, 100), (c, 10), (b, 2.5)]
    last = by_price.find_sync(prefix=(key,), reverse=True, cursor=first.next)
    assert ([(found.key, found.term, found.value) for found in last.entries], last.next) == ([(a, encode((key, -1)), None)], None)
    with transaction(a, kind=tickets) as ticket:
        ticket.get(Ticket).tags.clear()
        ticket.map("rows", int).length()
        assert by_tag.find_sync(equal=tag).keys() == keys
    with transaction(b, kind=tickets) as ticket:
        ticket.delete()
        ticket.log("notes", str).append("only a log")
    assert by_tag.find_sync(equal=tag).keys() == [c, d]
    assert tickets.keys_sync(prefix=key, after=a).keys() == [b, c, d]
    listed = asyncio.run(tickets.keys(prefix=key, limit=2, states=Ticket))
    assert [found.value for found in listed.entries] == [Ticket(key, -1), None]


@pytest.mark.usefixtures("outside")
def test_a_newer_value_fails_only_its_own_entry(key: str) -> None:
    older, newer = Kind("rolled", int), Kind("rolled", int, version=2, migrate=lambda _, old: old)
    store(newer, f"{key}/a", 1)
    store(older, f"{key}/b", 2)
    page = older.keys_sync(prefix=key, states=int)
    assert (page.keys(), page.entries[1].value) == ([f"{key}/a", f"{key}/b"], 2)
    assert "version 2" in repr(page)
    with pytest.raises(FunkError, match="has version 2"):
        _ = page.entries[0].value


def test_the_program_derives_the_terms_that_an_older_one_has_left_out(beside: Cluster, key: str) -> None:
    @dataclass
    class Earlier:
        name: str

    store(Kind("ticket", Earlier), key, Earlier(key))
    while (response := beside.get("/tickets", params={"owner": key}, headers=CLIENT)).status_code == 503:
        pass
    assert response.json() == [key]
    assert tickets.call_sync(key, Count(key), int) == 1
    assert by_price.find_sync(equal=(key, 0), states=Ticket).entries[0].value == Ticket(key)
    assert beside.get("/tickets", params={"owner": key, "cursor": "?"}, headers=CLIENT).status_code == 400


@pytest.mark.usefixtures("outside")
def test_a_count_stops_early_only_if_it_is_told_to(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("funk_cluster._query.MAX_COUNT", 2)
    for number in range(3):
        store(tickets, f"{key}/{number}", Ticket(key, number))
    assert by_price.count_sync(prefix=(key,), up_to=2) == 2
    with pytest.raises(QueryError, match="2 matches or more"):
        by_price.count_sync(prefix=(key,))


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("terms", ["text", ("a", 1), 1, [None]])
def test_a_value_with_wrong_terms_is_not_stored(key: str, terms: Any) -> None:
    kind = Kind("misindexed", int)
    kind.index("a", lambda _: terms)
    with transaction(key, kind=kind) as entity:
        entity.set(1)
        for _ in range(2):
            with pytest.raises(TypeError, match="term"):
                entity.commit()
        entity.rollback()
        assert entity.get(int, None) is None


def test_mistakes_are_rejected_at_once() -> None:
    mistakes: list[tuple[Any, str]] = [({"equal": None}, "no term"), ({"term": "a"}, "no condition term"), ({"states": int}, "not a")]
    for arguments, problem in mistakes:
        with pytest.raises(TypeError, match=problem):
            by_tag.find_sync(**arguments)
    for kind, name, version, problem in [(tickets, "tag", 1, "already"), (tickets, "a", 0, "version"), (Kind("a"), "a", 1, "no model")]:
        with pytest.raises(ValueError, match=problem):
            kind.index(name, list, version=version)
