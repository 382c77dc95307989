"""One real node for each framework. Tests share it, each with a key of its own."""

import hashlib
import os
import random
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import hypothesis
import pytest
from funk_cluster.testing import Cluster, start

# The seed of all random choices. It is fixed by default, so that the result depends only on the code.
SEED = int(os.environ.get("FUNK_FIRST_SEED") or 1)
# Stored examples would make a run depend on earlier runs. Deadlines and health checks would make it depend on the machine's speed.
hypothesis.settings.register_profile("repeatable", database=None, deadline=None, suppress_health_check=[*hypothesis.HealthCheck])
hypothesis.settings.load_profile("repeatable")

# A loaded machine must not get a server declared hung.
PATIENT = "--hang-timeout 60"
ROUTES = ["/inline state=inline", "/table state=inline", "/carts/{key} kind=cart state=inline", "/misplaced/*/{key} kind=cart"]
ROUTES += ["/wallets/{key} kind=wallet", "/bills/{key} kind=bill", "/tills/{key} kind=till"]
FLAGS = "--key path:1 --shards 16 --feed 64 --trusted-proxies 127.0.0.1 " + " ".join(f"--route '{route}'" for route in ROUTES)
COMMANDS = {
    "fastapi": "--timer /timer --inbox /inbox --job /job -- uvicorn on_fastapi:app --port {port} --log-level warning",
    "flask": "-- gunicorn on_flask:app --threads 2 --bind 127.0.0.1:{port} --no-control-socket",
    "django": "-- gunicorn on_django:app --threads 4 --bind 127.0.0.1:{port} --no-control-socket",
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if isinstance(item, pytest.Function) and hypothesis.is_hypothesis_test(item.function):
            hypothesis.seed(SEED)(item.function)


@pytest.fixture(autouse=True)
def seeded(request: pytest.FixtureRequest) -> None:
    """Seeds the module `random` for each test, so that a test makes the same choices when it runs alone."""
    random.seed(f"{SEED} {request.node.nodeid}")


@pytest.fixture(scope="session")
def servers() -> Iterator[dict[str, Cluster]]:
    with socket.socket() as refusing, ExitStack() as cleanup, ThreadPoolExecutor() as pool:
        # A state call that obeyed HTTP_PROXY would be refused.
        refusing.bind(("127.0.0.1", 0))
        env = {"http_proxy": f"http://127.0.0.1:{refusing.getsockname()[1]}", "no_proxy": ""}

        def serve(command: str) -> Cluster:
            cluster = cleanup.enter_context(start(f"{FLAGS} {PATIENT} {command}", cwd=Path(__file__).parent / "apps", env=env))
            cluster.post("/url/first/add").raise_for_status()
            # Retries would hide failures.
            cluster.retry_for = 0
            return cluster

        yield dict(zip(COMMANDS, pool.map(serve, COMMANDS.values())))


@pytest.fixture
def fastapi(servers: dict[str, Cluster]) -> Cluster:
    return servers["fastapi"]


@pytest.fixture(params=COMMANDS)
def server(servers: dict[str, Cluster], request: pytest.FixtureRequest) -> Cluster:
    return servers[request.param]


@pytest.fixture
def token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The `funk-token` with which the test takes the place of the proxy."""
    secret = f"http://127.0.0.1:0/f0000002{random.randbytes(12).hex()}"
    (tmp_path / "state-url").write_text(secret)
    monkeypatch.setenv("FUNK_STATE_URL_FILE", str(tmp_path / "state-url"))
    return f"http://127.0.0.1:0/{hashlib.sha256(secret.encode()).hexdigest()}"


@pytest.fixture
def key() -> str:
    return random.randbytes(16).hex()


@pytest.fixture
def outside(fastapi: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the test itself use `transaction`."""
    monkeypatch.setenv("FUNK_STATE_URL_FILE", fastapi.get("/url/any/url_file").json())


@pytest.fixture
def beside(server: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Each server, with the same."""
    monkeypatch.setenv("FUNK_STATE_URL_FILE", server.get("/url/any/url_file").json())
    return server
