"""Versions of stored values and of messages."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pydantic_core import to_json

from ._wire import FunkError

Migrate = Callable[[int, Any], Any]
"""Takes an earlier version and its JSON, and returns the JSON of the current version. For a message of bytes, both are bytes."""

# It is no JSON, so a program that knows nothing of versions cannot mistake such a value for its own.
PREFIX = re.compile(rb"funk:v([1-9][0-9]*)\n")
MAX_VERSION = 2**32 - 1


@dataclass(frozen=True)
class Schema:
    name: str
    version: int = 1
    migrate: Migrate | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.version <= MAX_VERSION:
            raise ValueError(f"the version of {self.name} must be from 1 to {MAX_VERSION}")
        if self.version > 1 and not self.migrate:
            raise ValueError(f"version {self.version} of {self.name} needs `migrate`, to read the earlier ones")

    def upgrade(self, version: int, data: bytes, *, is_json: bool = True) -> bytes:
        if version > self.version:
            problem = f"{self.name} has version {version}, but this program knows only {self.version}"
            raise FunkError(500, f"{problem}; complete the rollout of the newer program")
        if not self.migrate or version == self.version:
            return data
        return to_json(self.migrate(version, json.loads(data))) if is_json else bytes(self.migrate(version, data))

    def read(self, model: Any, stored: bytes) -> bytes:
        """What is stored, in the current version."""
        if model is bytes:
            return stored
        prefix = PREFIX.match(stored)
        return self.upgrade(int(prefix[1]), stored[prefix.end() :]) if prefix else self.upgrade(1, stored)

    def write(self, model: Any, data: bytes) -> bytes:
        return data if self.version == 1 or model is bytes else b"funk:v%d\n%b" % (self.version, data)
