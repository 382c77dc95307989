"""A value reads back as it was written, or its write fails. Also versions, generated defaults, and the order of transactions."""

import asyncio
import math
import re
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import pytest
from funk_cluster import FunkError, Kind, _turns, transaction
from funk_cluster._codec import Codec, load
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field


class Reserved(BaseModel):
    sku: str = ""


class SoldOut(BaseModel):
    sku: str = ""


class Special(Reserved):
    reason: str = ""


class Paid(BaseModel):
    type: Literal["paid"] = "paid"
    at: datetime
    amount: Decimal


@dataclass
class Order:
    events: list[Reserved | SoldOut | Paid] = field(default_factory=list)
    by_id: dict[int, tuple[int, str]] = field(default_factory=dict)
    price: float | None = None
    extra: Any = None


SCALARS = st.none() | st.booleans() | st.integers() | st.text()
FINITE = st.floats(allow_nan=False, allow_infinity=False)
JSON = st.recursive(SCALARS | FINITE, lambda x: st.lists(x) | st.dictionaries(st.text(), x), max_leaves=5)
ANYTHING = st.recursive(
    SCALARS | st.floats() | st.binary() | st.dates() | st.uuids() | st.builds(Reserved),
    lambda x: st.lists(x) | st.tuples(x) | st.sets(SCALARS) | st.dictionaries(st.integers() | st.text(), x),
    max_leaves=4,
)
EVENTS = st.builds(Reserved, sku=st.text()) | st.builds(Paid, at=st.datetimes(), amount=st.decimals(allow_nan=False, allow_infinity=False))
BY_ID = st.dictionaries(st.integers(), st.tuples(st.integers(), st.text()))


@given(st.builds(Order, st.lists(EVENTS, max_size=3), BY_ID, FINITE, JSON))
def test_what_the_model_describes_reads_back(order: Order) -> None:
    assert load(Order, Codec().encode(Order, order, is_strict=True)) == order


@given(st.builds(Order, st.lists(EVENTS | st.builds(SoldOut) | st.builds(Special), max_size=1), price=st.floats(), extra=ANYTHING))
def test_anything_else_reads_back_or_fails(order: Order) -> None:
    try:
        data = Codec().encode(Order, order, is_strict=True)
    except ValueError:
        return
    assert load(Order, data) == order


@pytest.mark.parametrize(
    ("order", "path", "is_conversion"),
    [
        (Order([Reserved(), SoldOut()]), "value.events[1] (SoldOut) would read back as Reserved", False),
        (Order([Special()]), "value.events[0] (Special)", False),
        (Order(price=math.inf), "value.price (inf)", False),
        (Order(extra={"at": datetime.now(UTC)}), "value.extra['at'] (datetime) would read back as str", True),
        (Order(extra=[{1: 2}]), "the keys of value.extra[0]", True),
        (Order(extra=(1, 2)), "value.extra (tuple)", True),
    ],
)
def test_the_error_names_the_path_and_conversions_stay_without_a_kind(order: Order, path: str, is_conversion: bool) -> None:
    with pytest.raises(ValueError, match=re.escape(path)):
        Codec().encode(Order, order, is_strict=True)
    with nullcontext() if is_conversion else pytest.raises(ValueError, match=re.escape(path)):
        Codec().encode(Order, order)


@pytest.mark.usefixtures("outside")
def test_a_change_that_the_json_does_not_show_fails(key: str) -> None:
    orders = Kind("order", Order)
    with transaction(key, kind=orders) as order:
        order.set(Order([Reserved()]))
    with pytest.raises(ValueError, match="SoldOut"), transaction(key, kind=orders) as order:
        order.get(Order).events[0] = SoldOut()


@pytest.mark.parametrize("model", [list[datetime], set[datetime], dict[datetime, int]])
def test_a_time_is_not_stored_if_its_zone_changes_its_offset(model: Any) -> None:
    def encode(zone: tzinfo) -> bytes:
        return Codec().encode(model, model({datetime(2027, 3, 27, 12, tzinfo=zone): 1}), is_strict=True)

    for zone in (UTC, timezone(timedelta(hours=1)), ZoneInfo("UTC"), ZoneInfo("Asia/Tokyo")):
        encode(zone)
    with pytest.raises(ValueError, match="would lose its time zone"):
        encode(ZoneInfo("Europe/Berlin"))


@dataclass
class Meeting:
    at: Annotated[datetime, AfterValidator(lambda at: at.astimezone(ZoneInfo("Europe/Berlin")))]
    # Without an annotation it is no field.
    room = ""

    def __post_init__(self) -> None:
        self.day = self.at.date()

    @cached_property
    def year(self) -> int:
        return self.at.year


@pytest.mark.parametrize("name", ["room", "coupon"])
def test_an_attribute_that_is_no_field_is_derived_again_or_fails(name: str) -> None:
    meeting = Meeting(datetime(2027, 3, 27, 12, tzinfo=ZoneInfo("Europe/Berlin")))
    assert load(Meeting, Codec().encode(Meeting, meeting, is_strict=True)).year == meeting.year
    Codec().encode(Meeting, meeting, is_strict=True)
    setattr(meeting, name, "a")
    with pytest.raises(ValueError, match=re.escape(f"value[*].{name} is not a field")):
        Codec().encode(list[Meeting], [meeting], is_strict=True)


@dataclass
class Counted:
    items: list[int] = field(default_factory=list)
    total: int = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.total = sum(self.items)


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_field_without_init_is_derived_again_or_fails(is_strict: bool) -> None:
    value = {"a": [Counted([1, 2])]}
    Codec().encode(dict[str, list[Counted]], value, is_strict=is_strict)
    value["a"][0].total += 1
    with pytest.raises(ValueError, match=re.escape("value[*][*].total has `init=False`")):
        Codec().encode(dict[str, list[Counted]], value, is_strict=is_strict)


@pytest.mark.parametrize(
    ("model", "number"),
    [(float, b"9007199254740993"), (int, b"9007199254740993.0"), (Decimal, b"0.12345678901234567890123"), (Any, b"0.12345678901234567890123")],
)
def test_a_number_that_its_model_would_round_is_not_read(model: Any, number: bytes) -> None:
    with pytest.raises(FunkError, match="would round"):
        load(list[model], b"[1,%b]" % number)


@given(st.integers(), FINITE)
def test_other_numbers_are_read(integer: int, number: float) -> None:
    assert load(tuple[int, float, float], b"[%d,%r,%.17g]" % (integer, number, 0.1)) == (integer, number, 0.1)
    assert load(float, b"%.17g" % number) == number


def test_an_integer_that_a_float_would_round_is_not_written() -> None:
    with pytest.raises(ValueError, match="would read back as float"):
        Codec().encode(Order, Order(price=2**53 + 1))


@pytest.mark.usefixtures("outside")
def test_a_row_that_is_changed_in_place_is_put_or_fails_the_commit(key: str) -> None:
    with transaction(key) as entity:
        entity.map("rows", list[int]).put("a", [1])
    for commits_first in (False, True):
        with pytest.raises(FunkError, match="changed in place"), transaction(key) as entity:
            row = entity.map("rows", list[int]).range()["a"]
            if commits_first:
                entity.commit()
            entity.set(1)
            row.append(2)
    with transaction(key) as entity:
        rows = entity.map("rows", list[int])
        assert (entity.get(int), rows.range()) == (0, {"a": [1]})
        (row := rows.range()["a"]).append(2)
        rows.put("a", row)
        entity.commit()
        (row := rows.range()["a"]).append(3)
        rows.put("b", row)
        rows.delete("a")
    with transaction(key) as entity:
        assert entity.map("rows", list[int]).range() == {"b": [1, 2, 3]}


@pytest.mark.usefixtures("outside")
def test_a_row_that_is_changed_after_its_put_is_stored_again_or_fails_the_commit(key: str) -> None:
    with pytest.raises(FunkError, match="changed in place"), transaction(key) as entity:
        entity.map("rows", list[int]).put("lost", row := [1])
        row.append(2)
    with transaction(key) as entity:
        rows = entity.map("rows", list[int])
        for item in "aab":
            row.append(0)
            rows.put(item, row)
        rows.put("deleted", row := [1])
        rows.delete("deleted")
        row.append(2)
        rows.put("history", value := entity.get(list[int]))
        value.append(1)
    with transaction(key) as entity:
        assert entity.map("rows", list[int]).range() == {"a": [1, 2, 0, 0], "b": [1, 2, 0, 0, 0], "history": []}


@pytest.mark.usefixtures("outside")
def test_a_read_without_a_limit_returns_everything(key: str) -> None:
    with transaction(key) as entity:
        for number in range(1200):
            entity.map("rows", int).put(str(number), number)
            entity.log("entries", int).append(number)
    with transaction(key) as entity:
        for view in (entity, entity.snapshot):
            assert len(view.map("rows", int).range()) == len(view.log("entries", int).read()) == 1200
            assert len(view.map("rows", int).range(limit=7)) == len(view.log("entries", int).read(limit=7)) == 7


@dataclass
class Old:
    credit: int = 0


@dataclass
class New:
    balance: int = 0


def rename(version: int, data: Any) -> Any:
    assert version == 1
    return {"balance": data["credit"]}


@pytest.mark.usefixtures("outside")
def test_an_older_program_cannot_damage_a_newer_value(key: str) -> None:
    old, new = Kind("account", Old), Kind("account", New, version=2, migrate=rename)
    with transaction(key, kind=old) as account:
        account.get(Old).credit += 100
        account.map("rows", Old).put("a", Old(1))
    with transaction(key, kind=new) as account:
        assert account.get(New) == account.snapshot.get(New) == New(100)
        rows = account.map("rows", New, version=2, migrate=rename)
        assert rows.range() == {"a": New(1)}
        rows.put("a", New(2))
    # A read has not migrated it.
    with transaction(key, kind=old) as account:
        assert account.get(Old) == Old(100)
    with transaction(key, kind=new) as account:
        account.get(New).balance += 50
    uses: list[Any] = [lambda it: it.get(Old), lambda it: it.set(Old()), lambda it: it.map("rows", Old).get("a")]
    for use in uses:
        with pytest.raises(FunkError, match="has version 2"), transaction(key, kind=old) as account:
            use(account)
    with transaction(key, kind=new) as account:
        assert account.get(New) == New(150)


class Invite(BaseModel):
    token: str = Field(default_factory=lambda: uuid.uuid4().hex)


@dataclass
class Party:
    invites: list[Invite] = field(default_factory=list)
    host: Invite = field(default_factory=Invite)
    id: uuid.UUID = field(default_factory=uuid.uuid4)


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("missing", [None, "id", "host", "token"])
def test_a_generated_default_is_stored(key: str, missing: str | None) -> None:
    whole = {"invites": [{"token": "t"} if missing != "token" else {}], "host": {"token": "t"}, "id": str(uuid.uuid4())}
    with transaction(key) as entity:
        if missing:
            entity.set({name: part for name, part in whole.items() if name != missing})
    with transaction(key) as entity:
        shown = entity.get(Party)
    with transaction(key) as entity:
        assert entity.get(Party) == shown


@pytest.mark.usefixtures("outside")
def test_transactions_run_in_the_order_in_which_they_begin(key: str) -> None:
    async def append(number: int) -> None:
        async with transaction(key) as entity:
            await asyncio.sleep(0.01 * (number % 3 == 0))
            entity.log("numbers", int).append(number)
            if number == 7:
                raise KeyError

    async def check() -> None:
        tasks = [asyncio.create_task(append(number)) for number in range(20)]
        await asyncio.sleep(0)
        tasks[5].cancel()
        await asyncio.wait(tasks)
        assert isinstance(tasks[7].exception(), KeyError)

    asyncio.run(check())
    with transaction(key) as entity:
        assert [entry.value for entry in entity.log("numbers", int).read()] == [n for n in range(20) if n not in (5, 7)]
    assert not _turns._queues


@pytest.mark.usefixtures("outside")
def test_a_transaction_that_hangs_loses_its_turn(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def write() -> None:
        with transaction(key) as entity:
            entity.set(1)

    monkeypatch.setattr(_turns, "MAX_TURN", 0.05)
    with transaction(key), ThreadPoolExecutor() as pool:
        pool.submit(write).result()
