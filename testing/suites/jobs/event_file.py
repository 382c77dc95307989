"""The file to which the programs of all nodes append their events. Each write is one line of JSON between two line breaks."""

import json
from contextlib import suppress
from typing import Any

from ..cluster import Cluster


class EventFile:
    def __init__(self, cluster: Cluster) -> None:
        self.file = cluster.enter_context(open(cluster.folder / "shared/events", "a+b"))
        self.file.seek(0)
        self.unfinished_line = b""

    def read(self) -> list[Any]:
        """The events since the last call."""
        *lines, self.unfinished_line = (self.unfinished_line + self.file.read()).split(b"\n")
        events = []
        for line in filter(None, lines):
            # A kill can cut a write short. Its process has then done nothing after that event.
            with suppress(ValueError):
                events.append(json.loads(line))
        return events
