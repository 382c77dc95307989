"""The routes that a program declares, and the spellings of their keys."""

import random
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pytest
from fastapi import APIRouter, Cookie, Depends, FastAPI, Header, Query
from fastapi.testclient import TestClient
from funk_cluster import Kind, transaction
from funk_cluster.fastapi import AsyncEntity, install
from funk_cluster.testing import Cluster, start
from payments import wallets
from pydantic import AfterValidator, BaseModel, BeforeValidator, field_validator
from starlette.responses import Response
from test_kinds import CLIENT

ID = "0f8fad5b-d9cb-469f-a165-70867728950e"
users = Kind("user", int)


@pytest.fixture
def app(token: str) -> FastAPI:
    install(app := FastAPI(), [users])
    app.state.token = token
    return app


async def nothing() -> None:
    pass


def statuses(app: FastAPI, path: str, *keys: str) -> list[int]:
    """Sends the headers of a proxy. Nothing uses the state URL, because the handlers neither read nor write."""
    headers = {"funk-state": "http://127.0.0.1:0/f0000002", "funk-epoch": "1", "funk-kind": "user", "funk-caller": "client"}
    headers["funk-token"] = app.state.token
    return [TestClient(app).get(path.format(key), headers=headers | {"funk-key": key, "x-user": key}).status_code for key in keys]


def test_another_spelling_of_an_id_reaches_no_entity(beside: Cluster) -> None:
    id = random.randrange(1 << 60)
    assert beside.post(f"/wallets/{id}", headers=CLIENT).json() == [1]
    response = beside.post(f"/wallets/0{id}", headers=CLIENT)
    assert response.status_code == 404 and f"write it as '{id}'" in response.text
    with transaction(f"0{id}", kind=wallets) as other:
        assert other.get(default=None) is None


@pytest.mark.parametrize(
    ("model", "canonical", "others"),
    [
        (str, "007", []),
        (int, "70", ["070", "+70", "7_0", "70.0"]),
        (UUID, ID, [ID.upper(), ID.replace("-", ""), f"urn:uuid:{ID}"]),
        (bool, "true", ["1", "True"]),
        (float, "0.0", ["0", "-0.0"]),
        (Decimal, "70", ["70.0", "7E+1"]),
        (Decimal, "1" * 40, ["0" + "1" * 40]),
        (datetime, "2030-01-01T00:00:00Z", ["2030-01-01T01:00:00+01:00"]),
        (Annotated[str, AfterValidator(str.lower)], "ann", ["Ann"]),
        # Nothing says how to write this value, so no spelling is rejected.
        (Annotated[int, BeforeValidator(lambda text: int(text, 16))], "ff", []),
    ],
)
def test_only_the_canonical_spelling_of_a_converted_key_passes(app: FastAPI, model: Any, canonical: str, others: list[str]) -> None:
    @app.get("/{id}", dependencies=[users.keyed_by("id")])
    async def show(id: model) -> None: ...

    assert statuses(app, "/{}", canonical, *others) == [200, *[404] * len(others)]


def test_a_conversion_counts_wherever_it_happens(app: FastAPI) -> None:
    class Filter(BaseModel):
        id: str

        @field_validator("id")
        @classmethod
        def strip(cls, id: str) -> str:
            return id.lstrip("0")

    async def authorise(id: int) -> None: ...
    async def by_header(x_user: Annotated[int, Header()]) -> None: ...
    async def by_model(filter: Annotated[Filter, Query()]) -> None: ...
    async def without_kind(id: int, entity: AsyncEntity) -> None: ...

    @users.view("id")
    async def view(user: AsyncEntity[int], request: object) -> Response:
        return Response()

    keyed = [users.keyed_by("id")]
    router = APIRouter()
    router.get("/show", dependencies=keyed)(nothing)
    app.include_router(router, prefix="/router/{id}", dependencies=[Depends(authorise)])
    app.get("/convertor/{id:int}", dependencies=keyed)(nothing)
    app.get("/query", dependencies=keyed)(authorise)
    app.get("/model", dependencies=keyed)(by_model)
    app.get("/header", dependencies=[users.keyed_by("x_user", Header())])(by_header)
    app.get("/plain/{id}")(without_kind)
    app.add_route("/view/{id:int}", view)
    for path in ("/router/{}/show", "/convertor/{}", "/query?id={}", "/model?id={}", "/header", "/plain/{}", "/view/{}"):
        assert statuses(app, path, "7", "07") == [200, 404], path


def test_routes_are_declared_through_routers_mounts_and_dependencies(app: FastAPI) -> None:
    router, mounted = APIRouter(), FastAPI()
    router.get("/{id}/files/{name:path}", dependencies=[users.value("id", state="inline")])(nothing)
    router.websocket("/{id}", dependencies=[users.keyed_by("id")])(nothing)
    router.get("/search")(nothing)
    router.get("/{id}/avatar")(nothing)
    app.include_router(router, prefix="/shops/{shop}")
    mounted.get("/me", dependencies=[users.keyed_by("x_user", Header())])(nothing)
    mounted.get("/me/login")(nothing)
    app.mount("/v2", mounted)
    app.get("/cart", dependencies=[users.keyed_by("id", Cookie(alias="sid"))])(nothing)
    app.get("/find", dependencies=[users.keyed_by("id", deadline=5)])(nothing)
    app.get("/partial/{id}.json", dependencies=[users.keyed_by("id")])(nothing)
    assert TestClient(app).post("/.funk", headers={"funk-caller": "routes"}).json()["routes"] == [
        "/cart key=cookie:sid kind=user",
        "/find key=query:id kind=user deadline=5.000000",
        "/shops/*/search key=none",
        "/shops/*/{key} kind=user",
        "/shops/*/{key}/files kind=user state=inline",
        "/v2/me key=header:x-user kind=user",
        "/v2/me/login key=none",
    ]
    assert TestClient(app).post("/.funk", headers={"funk-caller": "client"}).status_code == 404


@pytest.mark.parametrize("module", ["on_flask", pytest.param("on_django", marks=pytest.mark.long)])
def test_a_view_needs_no_route_in_the_proxy(module: str) -> None:
    with start(f"--shards 1 --trusted-proxies 127.0.0.1 --hang-timeout 60 -- gunicorn {module}:app --bind 127.0.0.1:{{port}} --no-control-socket", cwd=Path(__file__).parent / "apps") as funk:
        assert [funk.post(f"/wallets/{id}", headers=CLIENT).json() for id in (7, 8, 7)] == [[1], [1], [2]]
