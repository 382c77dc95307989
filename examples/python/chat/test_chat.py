"""Run `pytest`, or `funk dev --chaos --test pytest -- uvicorn chat:app --port {port}`."""

from pathlib import Path
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster

pytestmark = pytest.mark.funk("-- uvicorn chat:app --port {port}", cwd=Path(__file__).parent)


def test_every_post_arrives_once_and_in_order(funk: Cluster) -> None:
    assert "EventSource" in funk.get("/").text
    room = f"/rooms/{uuid4()}"
    live, seen = funk.follow(f"{room}/events"), []
    for number in range(10_000):
        post = {"author": "ann", "text": f"post {number}"}
        funk.post(f"{room}/posts", json=post).raise_for_status()
        seen.append(next(live))
        assert seen[-1].json() == post
        if number >= 10 and not funk.is_chaos_pending():
            break
    history = funk.follow(f"{room}/events", after=seen[0].id)
    assert [next(history) for _ in seen[1:]] == seen[1:]
