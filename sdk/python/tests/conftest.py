"""One real node for each framework. Tests share it, each with a key of its own."""

import socket
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from funk_cluster.testing import Cluster, start

# The tests do not retry, so a loaded machine must not cost the node its lease.
PATIENT = "--failover 10 --hang-timeout 60"
FLAGS = "--key path:1 --route '/inline state=inline' --timer /timer --inbox /inbox --job /job --shards 16"


def serve(command: str) -> Iterator[Cluster]:
    # A state call that obeyed HTTP_PROXY would be refused.
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        env = {"http_proxy": f"http://127.0.0.1:{refusing.getsockname()[1]}", "no_proxy": ""}
        with start(f"{FLAGS} {PATIENT} -- {command}", cwd=Path(__file__).parent / "apps", env=env) as cluster:
            cluster.post("/url/first/add").raise_for_status()
            # Retries would hide failures.
            cluster.retry_for = 0
            yield cluster


@pytest.fixture(scope="session")
def fastapi() -> Iterator[Cluster]:
    yield from serve("uvicorn on_fastapi:app --port {port} --log-level warning")


@pytest.fixture(scope="session", params=["fastapi", "flask", "django"])
def server(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    if request.param == "fastapi":
        yield request.getfixturevalue("fastapi")
    else:
        yield from serve(f"gunicorn on_{request.param}:app --threads 2 --bind 127.0.0.1:{{port}} --no-control-socket")


@pytest.fixture
def key() -> str:
    return uuid.uuid4().hex


@pytest.fixture
def outside(fastapi: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the test itself use `transaction`."""
    monkeypatch.setenv("FUNK_STATE_URL_FILE", fastapi.get("/url-file").json())
