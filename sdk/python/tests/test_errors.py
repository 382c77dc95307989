"""The exceptions of steps come back in a form that the same `except` handles."""

import json
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

import httpx2
import pytest
from funk_cluster._errors import load_error, store_error
from pydantic import TypeAdapter, ValidationError


@dataclass
class Declined(Exception):
    status: HTTPStatus
    amount: Decimal


@pytest.mark.parametrize(
    "fail",
    [
        lambda: open("/missing"),
        lambda: {"other": 1}["key"],
        lambda: json.loads("{"),
        lambda: b"\xff".decode(),
        lambda: subprocess.run("false", check=True),
        lambda: TypeAdapter(int).validate_python("a"),
        lambda: float("\U0001f600" * 100_000),
    ],
)
def test_an_exception_keeps_its_class_and_its_text(fail: Callable[[], object]) -> None:
    with pytest.raises(Exception) as raised:
        fail()
    loaded = load_error(store_error(raised.value))
    assert isinstance(loaded, raised.type) and str(raised.value)[:500] in str(loaded)


def test_fields_and_groups_are_kept() -> None:
    declined = Declined(HTTPStatus.PAYMENT_REQUIRED, Decimal("1.10"))
    loaded = load_error(store_error(ExceptionGroup("tools", [declined])))
    assert isinstance(loaded, ExceptionGroup) and loaded.exceptions == (declined,)


def test_the_status_of_a_response_is_kept_and_the_credentials_of_its_request_are_not() -> None:
    request = httpx2.Request("GET", "http://127.0.0.1/", headers={"authorization": "secret"})
    with pytest.raises(httpx2.HTTPStatusError) as raised:
        httpx2.Response(402, request=request, json={"code": 7}).raise_for_status()
    loaded = load_error(stored := store_error(raised.value))
    assert isinstance(loaded, httpx2.HTTPStatusError) and loaded.response.status_code == 402
    assert loaded.response.json() == {"code": 7}
    assert b"secret" not in stored


def test_retry_after_is_the_only_header_that_is_kept() -> None:
    response = httpx2.Response(429, request=httpx2.Request("GET", "http://127.0.0.1/"), headers={"Retry-After": "7", "set-cookie": "secret"})
    with pytest.raises(httpx2.HTTPStatusError) as raised:
        response.raise_for_status()
    # The error of a nested step is stored twice.
    loaded = load_error(store_error(load_error(stored := store_error(raised.value))))
    assert isinstance(loaded, httpx2.HTTPStatusError) and loaded.response.headers["RETRY-AFTER"] == "7"
    assert (loaded.response.text, b"secret" in stored) == ("", False)
    assert (loaded.response.is_client_error, loaded.response.is_server_error) == (True, False)
    with pytest.raises(RuntimeError):
        assert loaded.response.content
    with pytest.raises(RuntimeError):
        loaded.response.headers["set-cookie"]


def test_a_dropped_attribute_raises_an_error_that_names_the_remedy() -> None:
    error = OSError("failed")
    vars(error).update(body="x" * 10_000, reply=SimpleNamespace(code=7, items=[1]))
    copy: Any = load_error(store_error(load_error(store_error(error))))
    assert (copy.reply.code, str(copy)) == (7, "failed")
    for owner, name in [(copy, "body"), (copy.reply, "items")]:
        with pytest.raises(RuntimeError, match="classify the error inside the step"):
            getattr(owner, name, None)


def test_a_validation_error_keeps_its_details_or_says_that_it_lacks_them() -> None:
    def copy(count: int) -> Any:
        with pytest.raises(ValidationError) as raised:
            TypeAdapter(list[int]).validate_python(["x"] * count)
        return load_error(store_error(raised.value))

    assert [(line["type"], line["loc"]) for line in copy(2).errors()] == [("int_parsing", (0,)), ("int_parsing", (1,))]
    assert isinstance(copy(2), ValidationError) and str(copy(2)).startswith("2 validation errors for list[int]")
    with pytest.raises(RuntimeError, match="'errors'"):
        copy(200).errors()
