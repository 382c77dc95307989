"""Each operation against the real proxy, outside a request."""

import asyncio
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, assert_type

import pytest
from funk_cluster import FunkError, transaction
from pydantic import BaseModel, Field, SecretStr, ValidationError

pytestmark = pytest.mark.usefixtures("outside")
FUTURE = datetime(2100, 1, 1, tzinfo=UTC)
ITEM = {"count": 0}


class Item(BaseModel):
    count: int = 0


@dataclass
class Cart:
    items: list[Item] = field(default_factory=list)
    by_id: dict[int, Item] = field(default_factory=dict)
    total: Annotated[float, Field(validation_alias="sum")] = 0


def test_unknown_fields_stay_with_their_objects(key: str) -> None:
    with transaction(key) as entity:
        entity.set({"items": [ITEM | {"a": 1}, ITEM | {"b": 2}], "by_id": {"1": ITEM | {"c": 3}, "2": ITEM | {"d": 4}}, "sum": 1, "new": 10**30})
        entity.map("rows", dict).put("row", ITEM | {"e": 5})
    with transaction(key) as entity:
        cart = assert_type(entity.get(Cart), Cart)
        del cart.items[0], cart.by_id[1]
        cart.items[0].count, cart.by_id[2] = 7, Item(count=8)
        entity.set(replace(cart, total=cart.total + 1))
        assert assert_type(entity.map("rows", Item).get("row"), Item | None) == Item()
        entity.map("rows", Item).put("row", Item(count=9))
    with transaction(key) as entity:
        assert entity.get(dict) == {"items": [{"count": 7, "b": 2}], "by_id": {"2": {"count": 8, "d": 4}}, "total": 2, "new": 10**30}
        assert entity.map("rows", dict).get("row") == {"count": 9, "e": 5}


def test_an_unchanged_value_is_not_written(key: str) -> None:
    with transaction(key) as entity:
        entity.set(b"{ }")
        entity.commit()
        entity.set(entity.get(Cart))
        entity.commit()
        assert entity.get(bytes) == b"{ }"


def test_a_default_is_not_shared_and_a_deletion_is_seen(key: str) -> None:
    default = Item(count=1)
    with transaction(key) as entity:
        entity.get(Item, default).count += 1
        entity.commit()
        assert (entity.get(Item).count, default.count) == (2, 1)
        entity.delete()
        assert entity.get(Item, None) is None
        entity.commit()
        assert entity.snapshot.get(Item, None) is None


def test_a_value_that_could_not_be_read_again_is_rejected(key: str) -> None:
    with pytest.raises(ValidationError), transaction(key) as entity:
        entity.get(Cart).total = float("nan")
    with transaction(key) as entity:
        with pytest.raises(TypeError, match="delete"):
            entity.set(None)
        assert entity.get(Cart, None) is None


def test_a_secret_is_not_replaced_by_its_mask(key: str) -> None:
    class Account(BaseModel):
        hint: str = "**********"
        tokens: list[SecretStr] = []

    with transaction(key) as entity:
        entity.set(Account())
    with pytest.raises(TypeError, match="asterisks"), transaction(key) as entity:
        entity.get(Account).tokens.append(SecretStr("t0ken"))


def test_late_changes_are_errors(key: str) -> None:
    with pytest.raises(FunkError, match="the field 'count' of a value was changed too late"), transaction(key) as entity:
        item = entity.get(Item)
        entity.commit()
        item.count += 1
    with pytest.raises(FunkError, match="has ended"):
        entity.set(1)


def test_an_exception_rolls_back(key: str) -> None:
    with pytest.raises(KeyError), transaction(key) as entity:
        entity.map("rows", int).put("a", 1)
        raise KeyError(entity.map("rows", int).get("a"))
    with transaction(key) as entity:
        assert entity.map("rows", int).length() == 0


def test_a_rollback_recovers_from_a_failed_commit(key: str) -> None:
    with transaction(key) as entity:
        entity.set(bytes(600_000))
        for _ in range(2):
            with pytest.raises(FunkError, match="413"):
                entity.commit()
        entity.rollback()
        assert entity.get(bytes, None) is None


def test_another_epoch_is_rejected(key: str) -> None:
    with transaction(key) as first, transaction(key, first.epoch), pytest.raises(FunkError) as raised, transaction(key, first.epoch + 1):
        pass
    assert raised.value.status == 412


def test_maps_take_any_item(key: str) -> None:
    items = sorted(["", ".", "..", "a b", "a+b", "a/b", "a?b&c", "%41", "é", "\0"])
    with transaction(key) as entity:
        rows = entity.map("rows", str)
        for item in items:
            rows.put(item, item)
        assert [rows.get(item) for item in items] == [*rows.range()] == items
        assert [*rows.range(prefix="a", reverse=True, limit=2)] == ["a?b&c", "a/b"]
        assert [*rows.range(after="a b", before="a?b&c")] == ["a+b", "a/b"]
        rows.delete("")
        assert (rows.get(""), rows.length()) == (None, len(items) - 1)
        rows.clear()
        assert rows.range() == {}
        for name in ("", "a/b", "a?keep=0", "é", "a\n"):
            with pytest.raises(ValueError, match="visible ASCII"):
                entity.map(name, str)


def test_logs_take_more_operations_than_a_batch(key: str) -> None:
    with transaction(key) as entity:
        log = entity.log("numbers", int)
        for number in range(4200):
            log.append(number)
        log.trim(10)
        assert log.indexes() == range(10, 4200)
        assert [entry.value for entry in log.read(20, limit=2) + log.last(2, before=50)] == [20, 21, 48, 49]
        log.keep_last(1)
        assert [entry.index for entry in log.read()] == [4199]


def test_reads_continue_after_a_full_page(key: str) -> None:
    values = {f"{number:02}": bytes([128 + number]) * 450_000 for number in range(12)}
    with transaction(key) as entity:
        rows, log = entity.map("rows", bytes), entity.log("entries", bytes)
        for item, value in values.items():
            rows.put(item, value)
            log.append(value)
            entity.commit()
        assert [*rows.range()] == [*rows.range(reverse=True)][::-1] == [*values]
        assert [entry.value[0] - 128 for entry in log.read() + log.last(100)] == [*range(12)] * 2


def test_a_snapshot_neither_waits_nor_writes(key: str) -> None:
    with transaction(key) as reader, transaction(key) as holder:
        holder.map("rows", int).put("a", holder.get(int))
        assert holder.map("rows", int).length() == 1
        reader.map("rows", int).put("b", 2)
        assert reader.snapshot.map("rows", int).length() == 0
        with pytest.raises(FunkError, match="snapshot"):
            reader.snapshot.map("rows", int).clear()


def test_timers_expiry_and_jobs(key: str) -> None:
    with transaction(key) as entity:
        entity.set_timer("t", at=FUTURE)
        entity.set_expiry(after=FUTURE - datetime.now(UTC) + timedelta(days=100))
        entity.start_job("1")
        assert (entity.timer("t"), f"{entity.expiry():%Y-%m}", entity.has_job("1")) == (FUTURE, "2100-04", True)
        entity.cancel_timer("t")
        entity.cancel_expiry()
        entity.cancel_job("1")
        assert (entity.timer("t"), entity.expiry(), entity.has_job("1")) == (None, None, False)


def test_concurrent_reads_see_the_buffered_writes(key: str) -> None:
    async def check() -> None:
        async with transaction(key) as entity:
            rows, log = entity.map("rows", int), entity.log("entries", int)
            rows.put("a", 5)
            log.append(6)
            entity.set_timer("t", at=FUTURE)
            reads = [rows.get("a"), rows.length(), rows.range(), log.indexes(), entity.timer("t"), entity.expiry(), entity.has_job("1")]
            assert await asyncio.gather(*reads) == [5, 1, {"a": 5}, range(1), FUTURE, None, False]
            assert [entry.value for entry in await log.read() + await log.last(1)] == [6, 6]
            for item in await asyncio.gather(entity.get(Item), entity.get(Item)):
                item.count += 1
            await entity.commit()
            assert await entity.snapshot.get(Item) == Item(count=2)
        with pytest.raises(RuntimeError, match="block the event loop"), transaction(key):
            pass

    asyncio.run(check())


def test_a_cancelled_call_fails_its_transaction(key: str) -> None:
    async def check() -> None:
        async with transaction(key) as entity, transaction(key) as holder:
            await holder.get(int)
            entity.log("entries", int).append(1)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(entity.get(int), 0.05)

    with pytest.raises(FunkError, match="cancelled"):
        asyncio.run(check())
