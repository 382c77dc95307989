"""Lets a job without marks begin its next step without a request (rule W18)."""

import hashlib
import time

# The status of a result that comes with a permit.
PERMITTED = 200
# In seconds. This bounds how long after its job's cancellation a step can begin.
PERMIT_LIFETIME = 0.1
ID_BYTES = 16


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


class Permit:
    def __init__(self, hex_prefix: bytes) -> None:
        self._prefix = bytes.fromhex(hex_prefix.decode())
        self._expires_at = time.monotonic() + PERMIT_LIFETIME

    @property
    def has_expired(self) -> bool:
        return time.monotonic() >= self._expires_at

    def step_id(self, step: str) -> str:
        name = step.encode()
        return hashlib.sha256(self._prefix + _varint(len(name)) + name).digest()[:ID_BYTES].hex()
