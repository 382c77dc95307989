"""The kinds, handlers and views that the programs in Python share. ../README.md describes them."""

import inspect
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from funk_cluster import Call, Entity, FunkError, Job, Kind, message

PORT = int(os.environ["PORT"])
IS_SECOND = os.environ["RELEASE"] == "2"


@dataclass
class Account:
    cents: int = 0
    big: int = 0


@dataclass
class Row:
    cents: int = 0


@dataclass
class Name:
    name: str = ""


@dataclass
class NameAndEmail(Name):
    email: str = ""


@dataclass
class Profile(Name):
    note: str = ""


@dataclass
class ProfileAndEmail(Profile):
    email: str = ""


@dataclass
class Wallet:
    cents: int = 0


@dataclass
class RenamedWallet:
    balance: int = 0


@dataclass
class Paid:
    before: int = 0
    after: int = 0


@message("Paid")
@dataclass
class ReorderedPaid:
    after: int = 0
    before: int = 0


Reply: Any = ReorderedPaid if IS_SECOND else Paid


@dataclass
class Pay(Call[Reply]):
    cents: int = 0
    note: str = ""


@dataclass
class Work:
    pass


@dataclass
class Refuse:
    pass


@dataclass
class Credit:
    cents: int = 0


@message("Credit")
@dataclass
class CreditWithFactor(Credit):
    factor: int = 1


class Redirect(Exception):
    """The error handler of each framework turns it into a redirect."""


accounts = Kind("account", Account)
profiles: Kind[Any] = Kind("profile", ProfileAndEmail if IS_SECOND else Profile)
wallets: Kind[Any] = Kind("wallet", RenamedWallet if IS_SECOND else Wallet)
KINDS = [accounts, profiles, wallets]
ProfileRow = NameAndEmail if IS_SECOND else Name

indexes = {"name": profiles.index("name", lambda profile: [profile.name.lower() if IS_SECOND else profile.name])}
if IS_SECOND:
    indexes["note"] = profiles.index("note", lambda profile: [profile.note])


def outside(key: str) -> None:
    shared = Path(os.environ["SHARED"])
    with (shared / f"{key}.tries").open("a") as tries:
        tries.write("\n")
    if (shared / f"{key}.down").exists():
        raise ConnectionError("the other service is down")


def work(account: Entity[Account], note: str = "") -> None:
    account.call(accounts, f"{account.key}-paid", Pay(100, note))
    outside(account.key)


@accounts.on(Pay)
def on_pay(account: Entity[Account], pay: Pay) -> Any:
    value = account.get()
    value.cents += pay.cents
    return Reply(before=value.cents - pay.cents, after=value.cents)


@accounts.on(Work)
def on_work(account: Entity[Account], _: Work) -> None:
    work(account)


@accounts.on(Refuse)
def on_refuse(account: Entity[Account], _: Refuse) -> None:
    raise FunkError(404, "there is no such thing")


@accounts.on(CreditWithFactor if IS_SECOND else Credit)
def on_credit(account: Entity[Account], credit: Credit) -> None:
    account.get().cents += credit.cents * getattr(credit, "factor", 1)


accounts.timer("work")(lambda account: work(account))
accounts.timer("stamped")(lambda account: work(account, str(time.time_ns())))


@accounts.job("work")
def run_work(job: Job[Account]) -> None:
    job.step("work", lambda _: work(job))


def read_or_delete(account: Entity[Account], method: str) -> int | None:
    if method != "DELETE":
        return account.get().cents
    account.delete()
    return None


def add(account: Entity[Account], body: bytes, user: str) -> list[object]:
    account.get().cents += 1
    return [account.get().cents, user, len(body)]


def start(account: Entity[Account], what: str) -> None:
    if what == "step":
        account.start_job("work")
    elif what in ("message", "refuse"):
        account.send(accounts, account.key, Work() if what == "message" else Refuse())
    else:
        account.set_timer("work" if what == "timer" else what, after=0)


def raise_(account: Entity[Account]) -> None:
    account.get().cents += 1
    raise Redirect


def in_place(account: Entity[Account]) -> None:
    account.get().cents += 1


def fill(account: Entity[Account], count: str) -> None:
    for number in range(int(count)):
        account.map("rows", Row).put(str(number), Row())
        account.log("posts", str).append(str(number))


def row_in_place(account: Entity[Account]) -> None:
    row = account.map("rows", Row).get("0")
    assert row
    row.cents += 1
    account.get().cents += 1


def rows(account: Entity[Account]) -> list[int]:
    found = account.map("rows", Row).range()
    return [len(found), len(account.log("posts", str).read()), sum(row.cents for row in found.values())]


def post(account: Entity[Account], text: str) -> None:
    account.log("posts", str).append(text)


def events(account: Entity[Account]) -> None:
    account.follow("posts")


def watch(account: Entity[Account]) -> list[str]:
    account.get()
    account.commit()
    outside(account.key)
    texts: list[str] = []
    after = None
    while "end" not in texts:
        for entry in account.log("posts", str).wait(after):
            texts.append(entry.value)
            after = entry.id
    return texts


def credit(account: Entity[Account]) -> None:
    account.send(accounts, account.key, CreditWithFactor(1, 100), after=3600)


def set_field(profile: Entity[Any], field: str, text: str) -> None:
    setattr(profile.get(), field, text)
    if hasattr(ProfileRow, field):
        row = profile.map("rows", ProfileRow).get("0") or ProfileRow()
        setattr(row, field, text)
        profile.map("rows", ProfileRow).put("0", row)


def deposit(wallet: Entity[Any], count: str) -> int:
    field = "balance" if IS_SECOND else "cents"
    setattr(wallet.get(), field, total := int(getattr(wallet.get(), field)) + int(count))
    return total


def pay(key: str) -> list[int]:
    paid = accounts.call_sync(key, Pay(100))
    outside(key)
    return [paid.before, paid.after]


def find(index: str, prefix: str) -> list[str]:
    return indexes[index].find_sync(prefix=prefix).keys()


# The methods, the path, the kind and the view. A view with a kind gets the entity and the parameters other than `key`.
ROUTES: list[tuple[list[str], str, Kind[Any] | None, Callable[..., object]]] = [
    (["GET", "DELETE"], "/accounts/{key}", accounts, read_or_delete),
    (["POST", "PUT"], "/accounts/{key}/add", accounts, add),
    (["POST"], "/accounts/{key}/start/{what}", accounts, start),
    (["POST"], "/accounts/{key}/raise", accounts, raise_),
    (["POST"], "/accounts/{key}/in-place", accounts, in_place),
    (["POST"], "/accounts/{key}/fill/{count}", accounts, fill),
    (["POST"], "/accounts/{key}/row-in-place", accounts, row_in_place),
    (["GET"], "/accounts/{key}/rows", accounts, rows),
    (["POST"], "/accounts/{key}/post/{text}", accounts, post),
    (["GET"], "/accounts/{key}/events", accounts, events),
    (["GET"], "/accounts/{key}/watch", accounts, watch),
    (["POST"], "/accounts/{key}/credit", accounts, credit),
    (["POST"], "/profiles/{key}/set/{field}/{text}", profiles, set_field),
    (["POST"], "/wallets/{key}/add/{count}", wallets, deposit),
    (["POST"], "/pay/{key}", None, pay),
    (["GET"], "/find/{index}/{prefix}", None, find),
]


def run(view: Callable[..., object], entity: Entity[Any] | None, parameters: dict[str, Any], method: str, body: bytes, user: str) -> object:
    """Calls a view with those parts of the request that it names."""
    given = parameters | {"method": method, "body": body, "user": user}
    named = {name: given[name] for name in inspect.signature(view).parameters if name in given}
    return view(entity, **named) if entity else view(**named)
