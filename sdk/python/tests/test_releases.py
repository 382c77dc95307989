"""Data and messages between two releases of a program: unknown fields, renamed fields, and versions that can be rolled back."""

import copy
import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from conftest import PATIENT
from funk_cluster import FunkError, Kind, message, transaction
from funk_cluster._codec import Codec, read
from funk_cluster._messages import Envelope, pack
from funk_cluster._schema import Schema
from funk_cluster.testing import start
from pydantic import BaseModel, ConfigDict, Field

DIGITS = b"0.12345678901234567890123"


@dataclass(frozen=True)
class Item:
    sku: str
    count: int = 1


@dataclass
class Cart:
    items: list[Item] = field(default_factory=list)
    tags: set[Item] = field(default_factory=set)


def item(sku: str, count: int = 1, **unknown: int) -> dict[str, Any]:
    return {"sku": sku, "count": count, **unknown}


def rewritten(stored: dict[str, Any], change: Callable[[Cart], Cart]) -> Any:
    codec = Codec()
    cart = codec.decode(Cart, json.dumps({"items": [], "tags": []} | stored).encode(), "")
    return json.loads(codec.encode(Cart, change(cart), "", is_strict=True))


A, B, C = item("a", new=1), item("b", new=2), item("c")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (copy.deepcopy, [A, B, C]),
        (lambda cart: Cart(copy.deepcopy(cart.items[::-1])), [C, B, A]),
        (lambda cart: Cart(cart.items[1:]), [B, C]),
        (lambda cart: Cart([*cart.items[:2], Item("d")]), [A, B, item("d")]),
    ],
)
def test_the_elements_of_a_list_keep_their_unknown_fields(change: Callable[[Cart], Cart], expected: list[Any]) -> None:
    assert rewritten({"items": [A, B, C]}, change)["items"] == expected


def test_the_elements_of_a_set_keep_their_unknown_fields() -> None:
    tags = [item(sku, new=number) for number, sku in enumerate("abcdefgh")]
    assert sorted(rewritten({"tags": tags}, copy.deepcopy)["tags"], key=str) == tags


@pytest.mark.parametrize(
    ("stored", "change"),
    [
        ({"items": [A, B]}, lambda cart: Cart([replace(cart.items[0], count=2), cart.items[1]])),
        ({"items": [A, item("a", new=2)]}, lambda cart: Cart([Item("a")])),
        ({"tags": [A, item("a", new=2)]}, lambda cart: cart),
    ],
)
def test_a_write_fails_if_an_unknown_field_has_no_certain_place(stored: dict[str, Any], change: Callable[[Cart], Cart]) -> None:
    with pytest.raises(FunkError, match="could lose the unknown field `new`"):
        rewritten(stored, change)


def test_unknown_fields_migrations_and_messages_keep_their_digits() -> None:
    data, codec = b'{"sku":"a","count":1,"new":[%b,1234567890123456789012345]}' % DIGITS, Codec()
    assert codec.encode(Item, codec.decode(Item, data, ""), "") == data
    assert Schema("item", 2, lambda _, old: old).read(Item, data) == data
    with pytest.raises(FunkError, match="would round"):
        Envelope(b'{"data":%b}' % DIGITS).open(float)


@dataclass
class Old:
    credit: int = 0


@dataclass
class New:
    balance: int = 0


class Optional(BaseModel):
    balance: int | None = None


class Aliased(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    balance: int = Field(0, alias="credit")


@pytest.mark.parametrize("model", [New, Optional])
def test_a_renamed_field_does_not_read_as_its_default(model: Any) -> None:
    with pytest.raises(FunkError, match="lacks `balance` and has the unknown field `credit`"):
        read(dict[str, list[model]], b'{"a":[{"credit":500}]}')
    assert read(model, b"{}") == model()
    assert read(model, b'{"balance":500,"new":1}').balance == 500


def test_an_alias_keeps_the_stored_name_for_both_releases() -> None:
    codec = Codec()
    account = codec.decode(Aliased, b'{"credit":500,"new":1}', "")
    account.balance += 1
    assert codec.encode(Aliased, account, "", is_strict=True) == b'{"credit":501,"new":1}'


def rename(version: int, old: Any) -> Any:
    return {"balance": old["credit"]}


def revert(new: Any) -> Any:
    return {"credit": new["balance"]}


def test_a_message_with_an_unknown_field_is_not_handled() -> None:
    def opened(data: Any) -> Any:
        return Envelope(json.dumps({"type": "Old", "version": 1, "data": data}).encode()).open(Old)

    assert opened({"credit": 1, "currency": None}) == Old(1)
    with pytest.raises(FunkError, match="has the field `currency`"):
        opened({"credit": 1, "currency": "JPY"})


def test_a_message_with_revert_is_sent_in_the_version_before() -> None:
    @message("Old", version=2, migrate=rename, revert=revert)
    @dataclass
    class Next(New):
        pass

    assert pack(Next(5)) == pack(Old(5))
    assert Envelope(pack(Next(5))).open(Next) == Next(5)


@pytest.mark.usefixtures("outside")
def test_a_version_that_is_raised_in_two_releases_can_be_rolled_back(key: str) -> None:
    releases: dict[str, tuple[Any, dict[str, Any]]] = {
        "old": (Old, {}),
        "first": (New, {"version": 2, "migrate": rename, "revert": revert}),
        "second": (New, {"version": 2, "migrate": rename}),
    }
    for count, release in enumerate(["first", "old", "first", "old", "second", "first", "second"]):
        model, options = releases[release]
        with transaction(key, kind=Kind("account", model, **options)) as account:
            assert account.snapshot.get(default=model(0)) == model(count)
            assert (account.map("rows", model, **options).get("a") or model(0)) == model(count)
            # The value is set without a read.
            account.set(model(count + 1))
            account.map("rows", model, **options).put("a", model(count + 1))
    with transaction(key, kind=Kind("account", New, **releases["first"][1])) as account:
        rows = account.map("rows", New, **releases["first"][1])
        rows.put("a", rows.range()["a"])
    with pytest.raises(FunkError, match="has version 2"), transaction(key, kind=Kind("account", Old)) as older:
        older.map("rows", Old).get("a")


@pytest.mark.usefixtures("outside")
def test_a_revert_that_loses_data_fails_the_write(key: str) -> None:
    accounts = Kind("account", New, version=2, migrate=rename, revert=lambda new: {"credit": new["balance"] // 100})
    with pytest.raises(FunkError, match="loses data"), transaction(key, kind=accounts) as account:
        account.set(New(5))
    with pytest.raises(ValueError, match="at least 2"):
        Kind("account", Old, revert=revert)


@pytest.mark.long
def test_waiting_jobs_outlast_both_releases_and_their_rollbacks(tmp_path: Path) -> None:
    server = ["uvicorn", "on_releases:app", "--app-dir", str(Path(__file__).parent / "apps"), "--port", "{port}", "--log-level", "warning"]
    (tmp_path / "release").write_text("old")
    with start([*PATIENT.split(), "--shards", "1", "--", *server], cwd=tmp_path) as cluster:
        totals = [cluster.post("/accounts/ann").json()]
        for release in ("first", "old", "first", "second", "first"):
            (tmp_path / "release").write_text(release)
            cluster.restart()
            totals += [cluster.post(path).raise_for_status().json() for path in ("/accounts/ann/go", "/accounts/ann")]
    assert totals == [*range(1, 12)]
