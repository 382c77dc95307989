"""Run `pytest`, or `funk dev --chaos --test pytest -- uvicorn agent:app --port {port}`."""

from pathlib import Path
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster

pytestmark = pytest.mark.funk("-- uvicorn agent:app --port {port}", nodes=3, cwd=Path(__file__).parent)


def test_an_answer_continues_after_its_node_is_killed(funk: Cluster) -> None:
    chat, turns = f"/chats/{uuid4()}", 0
    events = funk.follow(f"{chat}/events")
    while turns == 0 or funk.is_chaos_pending():
        turns += 1
        words = [f"{turns}.{number}" for number in range(50)]
        owner = funk.post(chat, json={"text": " ".join(words)}).raise_for_status().headers["funk-owner"]
        for word in ["You", "asked:", *words]:
            assert next(events).json() == {"word": word}
            if word == "1.3" and not funk.status()["chaos"]:
                funk.kill(owner)
        assert next(events).json() == {"done": True}
