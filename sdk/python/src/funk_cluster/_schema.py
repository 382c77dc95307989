"""Versions of stored values and of messages."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._codec import dump, load, read
from ._json import parse, serialize
from ._wire import FunkError

Migrate = Callable[[int, Any], Any]
"""Takes an earlier version and its JSON, and returns the JSON of the current version. For a message of bytes, both are bytes."""

Revert = Callable[[Any], Any]
"""The inverse of `Migrate`: takes the JSON of the current version, and returns that of the one before."""

# It is no JSON, so a program that knows nothing of versions cannot mistake such a value for its own.
PREFIX = re.compile(rb"funk:v([1-9][0-9]*)\n")
MAX_VERSION = 2**32 - 1


@dataclass(frozen=True)
class Schema:
    name: str
    version: int = 1
    migrate: Migrate | None = None
    revert: Revert | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.version <= MAX_VERSION:
            raise ValueError(f"the version of {self.name} must be from 1 to {MAX_VERSION}")
        if self.version > 1 and not self.migrate:
            raise ValueError(f"version {self.version} of {self.name} needs `migrate`, to read the earlier ones")
        if self.revert and self.version == 1:
            raise ValueError(f"`revert` of {self.name} needs a version of at least 2")

    def upgrade(self, version: int, data: bytes, *, is_json: bool = True) -> bytes:
        if version > self.version:
            problem = f"{self.name} has version {version}, but this program knows only {self.version}"
            raise FunkError(500, f"{problem}; complete the rollout of the newer program")
        if not self.migrate or version == self.version:
            return data
        return serialize(self.migrate(version, parse(data))) if is_json else bytes(self.migrate(version, data))

    def read(self, model: Any, stored: bytes) -> bytes:
        """What is stored, in the current version."""
        if model is bytes:
            return stored
        prefix = PREFIX.match(stored)
        return self.upgrade(int(prefix[1]), stored[prefix.end() :]) if prefix else self.upgrade(1, stored)

    def is_current(self, stored: bytes) -> bool:
        return int(prefix[1] if (prefix := PREFIX.match(stored)) else 1) >= self.version

    def downgrade(self, model: Any, data: bytes, *, is_json: bool = True) -> tuple[int, bytes]:
        """The version and the data to store or send. While there is a `revert`, that is the version before."""
        if not self.revert:
            return self.version, data
        reverted = serialize(self.revert(parse(data))) if is_json else bytes(self.revert(data))
        restored = self.upgrade(self.version - 1, reverted, is_json=is_json)
        if restored != data and not (is_json and _are_equal(model, load(model, data), read(model, restored))):
            raise FunkError(500, f"`revert` loses data of {self.name}: keep it in the previous version, or remove `revert`")
        return self.version - 1, reverted

    def write(self, model: Any, data: bytes, *, may_revert: bool) -> bytes:
        """What is stored in the current version must stay in it."""
        if model is bytes:
            return data
        version, data = self.downgrade(model, data) if may_revert else (self.version, data)
        return data if version == 1 else b"funk:v%d\n%b" % (version, data)


def _are_equal(model: Any, first: Any, second: Any) -> bool:
    """Equal sets may differ in their JSON, and objects with the same JSON may have no `==`."""
    return dump(model, first) == dump(model, second) or bool(first == second)
