"""Run `pytest`, or `funk dev --chaos --test pytest -- uvicorn room:app --port {port}`."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster
from websockets import WebSocketException
from websockets.sync.client import connect

pytestmark = pytest.mark.funk("-- uvicorn room:app --port {port} --no-access-log", cwd=Path(__file__).parent)
USERS, POSTS = ["ann", "bob", "cid"], 20


def posts_of(user: str, events: list[Any]) -> list[str]:
    return [event["text"] for event in events if (event["type"], event["user"]) == ("post", user)]


def talk(funk: Cluster, room: str, user: str) -> list[Any]:
    """Sends its posts in one burst, and returns once it has seen everybody's."""
    events: list[Any] = []
    while True:
        url = f"ws{funk.url[4:]}{room}/socket?user={user}" + "".join(f"&after={event['id']}" for event in events[-1:])
        with suppress(WebSocketException, OSError), connect(url, proxy=None, close_timeout=1) as socket:
            for number in range(len(posts_of(user, events)) + 1, POSTS + 1):
                socket.send(json.dumps({"number": number, "text": str(number)}))
            while any(len(posts_of(other, events)) < POSTS for other in USERS):
                events.append(json.loads(socket.recv(timeout=20)))
            return events
        time.sleep(0.1)


def meet(funk: Cluster) -> str:
    room = f"/rooms/{uuid4()}"
    with ThreadPoolExecutor() as pool:
        first, *others = pool.map(lambda user: talk(funk, room, user), USERS)
    assert others == [first, first]
    for user in USERS:
        assert posts_of(user, first) == [str(number + 1) for number in range(POSTS)]
        assert next(event["type"] for event in first if event["user"] == user) == "joined"
    return room


def test_everybody_sees_each_post_once_and_in_order_and_leaves(funk: Cluster) -> None:
    rooms = [meet(funk)]
    while funk.is_chaos_pending(rounds=2):
        rooms.append(meet(funk))
    for room in rooms:
        while funk.get(f"{room}/present").json() != []:
            time.sleep(0.1)
