"""A success means that all its writes are stored, whatever middleware does to the response. All rows share two nodes."""

import pytest
from funk_cluster import transaction
from funk_cluster.testing import Cluster

SERVERS = {"fastapi": "fastapi", "starlette": "fastapi", "django-asgi": "fastapi", "flask": "django", "django-wsgi": "django"}
ROWS = [(framework, order) for framework in SERVERS for order in ("inside", "outside")] + [("fastapi", "installed")]


@pytest.mark.parametrize("middleware", ["compression", "cors", "etag", "envelope", "errors"])
@pytest.mark.parametrize(("framework", "order"), ROWS)
def test_a_success_stores_all_its_writes(
    servers: dict[str, Cluster], monkeypatch: pytest.MonkeyPatch, key: str, framework: str, middleware: str, order: str
) -> None:
    server = servers[SERVERS[framework]]
    monkeypatch.setenv("FUNK_STATE_URL_FILE", server.get("/url/any/url_file").json())

    def run(action: str) -> tuple[bool, int, int]:
        headers = {"origin": "http://127.0.0.1", "if-none-match": '"same"'}
        response = server.get(f"/table/{key}/{framework}/{middleware}/{order}/{action}", headers=headers)
        with transaction(key) as entity:
            return response.status_code < 400, entity.get(int), entity.map("seats", int).length()

    assert run("value") == (True, 1, 0)
    assert run("both") == (True, 2, 1)
    if middleware == "errors":
        assert run("fail")[1:] == (2, 1)
        assert run("handled") == (True, 2, 1)
