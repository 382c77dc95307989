"""FastAPI, Flask and Django behind the real proxy."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice

import httpx2
import pytest
from funk_cluster import transaction
from funk_cluster.testing import Cluster
from websockets.sync.client import connect


@pytest.mark.parametrize(("route", "calls"), [("inline", 0), ("url", 1)])
def test_an_update_makes_no_call_to_write(server: Cluster, key: str, route: str, calls: int) -> None:
    server.get("/url/any/calls")
    for count in (1, 2, 3):
        assert server.post(f"/{route}/{key}/add").json() == count
        assert server.get("/url/any/calls").json() == calls


def test_a_value_too_large_for_headers_takes_one_call_each_way(server: Cluster, key: str) -> None:
    server.post(f"/inline/{key}/grow")
    server.get("/url/any/calls")
    assert server.post(f"/inline/{key}/grow").json() == 20_000
    assert server.get("/url/any/calls").json() == 2


def test_a_client_cannot_change_the_path_that_the_server_routes_by(server: Cluster, key: str) -> None:
    # Without this prefix the path would be that of `add` for another key.
    response = server.post(f"/url/{key}/url/other/add", headers={"SCRIPT_NAME": f"/url/{key}"})
    assert response.status_code == 404
    assert server.get(f"/url/{key}/exists").json() is False


@pytest.mark.parametrize("path", ["/inbox%0A", "/timer%0A", "/job%0A"])
def test_a_line_feed_does_not_hide_a_reserved_path(fastapi: Cluster, path: str) -> None:
    # After rejecting a request with an unread body, the proxy may close the connection that the next test reuses.
    response = fastapi.post(path)
    assert (response.status_code, response.headers.get("funk-executed")) == (403, "no")


def test_a_handler_of_messages_rejects_clients_on_any_path(server: Cluster, key: str) -> None:
    response = server.post(f"/url/{key}/only_messages", headers={"funk-caller": "message"})
    assert (response.status_code, response.text) == (403, "this handler accepts only a message that the proxy posts")
    assert server.get(f"/url/{key}/exists").json() is False


def test_the_message_as_a_dependency_rejects_clients(fastapi: Cluster, key: str) -> None:
    assert fastapi.post(f"/url/{key}/alias_of_inbox", json={"count": 1}).status_code == 403


def test_a_read_stores_nothing(server: Cluster, key: str) -> None:
    assert server.get(f"/inline/{key}/read").json() == 0
    assert server.get(f"/inline/{key}/exists").json() is False


def test_the_key_is_decoded(server: Cluster) -> None:
    assert server.get("/url/é+%20%25/key").json() == "é+ %"


@pytest.mark.parametrize(("action", "status"), [("fail", 500), ("ignore_error", 413)])
def test_a_failure_changes_nothing(server: Cluster, key: str, action: str, status: int) -> None:
    assert server.post(f"/inline/{key}/{action}").status_code == status
    assert server.get(f"/url/{key}/counts").json() == []
    assert server.get(f"/url/{key}/exists").json() is False


def test_more_requests_than_threads_wait_for_one_key(server: Cluster, key: str) -> None:
    with ThreadPoolExecutor(20) as pool:
        assert set(pool.map(lambda _: server.post(f"/url/{key}/add_twice").status_code, range(20))) == {200}
    assert server.get(f"/url/{key}/counts").json() == [*range(1, 41)]


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("headers", ["", "content-length=3"])
def test_a_stream_commits_at_its_head_and_at_its_end(server: Cluster, key: str, method: str, headers: str) -> None:
    assert server.request(method, f"/inline/{key}/stream?{headers}").text == "123"
    assert server.get(f"/url/{key}/counts").json() == [1, 2, 3]


def test_a_stream_that_changes_an_outdated_value_fails(server: Cluster, key: str) -> None:
    with suppress(httpx2.RemoteProtocolError, httpx2.ReadError):
        assert server.post(f"/inline/{key}/stream_stale").status_code == 502
    assert server.get(f"/url/{key}/exists").json() is False


def test_a_log_is_followed(server: Cluster, key: str) -> None:
    for _ in range(3):
        server.post(f"/url/{key}/add")
    events = server.follow(f"/url/{key}/follow")
    assert [next(events).data, (third := next(events)).data] == ["2", "3"]
    for _ in range(3):
        server.post(f"/url/{key}/add")
    assert next(events).data == next(server.follow(f"/url/{key}/follow", after=third.id)).data == "4"


def test_a_stream_has_a_first_index_and_a_maximum_age(fastapi: Cluster, key: str) -> None:
    for _ in range(3):
        fastapi.post(f"/url/{key}/add")
    assert fastapi.get(f"/url/{key}/follow_briefly").text.startswith("retry: 500")
    assert next(fastapi.follow(f"/url/{key}/follow_briefly")).data == "3"


def test_the_value_as_a_dependency_makes_no_call(fastapi: Cluster, key: str) -> None:
    fastapi.get("/url/any/calls")
    fastapi.post(f"/inline/{key}/add_async")
    assert fastapi.get(f"/inline/{key}/read").json() == 1
    assert fastapi.get("/url/any/calls").json() == 0


@pytest.mark.parametrize(("how", "error"), [("set", "has ended"), ("mutate", "too late")])
def test_a_write_in_the_exit_code_of_a_dependency_is_an_error(fastapi: Cluster, key: str, how: str, error: str) -> None:
    fastapi.post(f"/inline/{key}/late?how={how}")
    assert error in fastapi.get("/late-error").json()


def test_an_exception_that_becomes_a_success_changes_nothing(fastapi: Cluster, key: str) -> None:
    assert fastapi.post(f"/inline/{key}/handled").text == "handled"
    assert fastapi.get(f"/url/{key}/counts").json() == []
    assert fastapi.get(f"/url/{key}/exists").json() is False


def test_a_websocket_saves_until_its_handler_returns(fastapi: Cluster, key: str) -> None:
    with connect(f"ws{fastapi.url[4:]}/inline/{key}/socket", proxy=None, open_timeout=60) as socket:
        events = fastapi.follow(f"/url/{key}/follow")
        assert next(events).data == "0"
        socket.send("7")
        assert socket.recv() == next(events).data == "7"
    assert next(events).data == "-1"


@pytest.mark.usefixtures("outside")
def test_a_message_sets_a_timer_that_starts_a_job(fastapi: Cluster, key: str) -> None:
    with transaction("sender") as sender:
        sender.send(f"{key}&+", {"count": 5})
    assert [event.data for event in islice(fastapi.follow(f"/url/{key}&+/follow"), 2)] == ["5", "-5"]
