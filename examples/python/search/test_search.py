"""Run `pytest`, or `funk dev --feed 64 --chaos --test pytest -- uvicorn search:app --port {port}`."""

import random
import time
from pathlib import Path
from uuid import uuid4

import pytest
from funk_cluster.testing import Cluster

pytestmark = pytest.mark.funk("--feed 64 -- uvicorn search:app --port {port} --no-access-log", cwd=Path(__file__).parent)


def test_the_index_becomes_equal_to_the_articles(funk: Cluster) -> None:
    word = uuid4().hex
    titles: dict[str, str] = {}
    edits = 0
    while edits < 100 or funk.is_chaos_pending():
        for _ in range(20):
            edits += 1
            key = f"{word}-{random.randrange(50)}"
            if edits % 4:
                titles[key] = f"edit {edits}"
                funk.put(f"/articles/{key}", json={"title": titles[key], "body": f"all about {word}"}).raise_for_status()
            else:
                titles.pop(key, None)
                funk.delete(f"/articles/{key}").raise_for_status()
        deadline = time.monotonic() + 120
        while not ((found := funk.get("/search", params={"phrase": word})).is_success and found.json() == titles):
            assert time.monotonic() < deadline, found.text
            time.sleep(0.05)
