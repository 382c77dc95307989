"""The SDK's own HTTP client, against a server that sends given bytes and closes."""

import asyncio
import random
from contextlib import suppress

import pytest
from funk_cluster import FunkError, _wire
from funk_cluster._connections import Request

SIZED = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nabcd"
CHUNKED = b"HTTP/1.1 202 Accepted\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n3\r\nbcd\r\n0\r\n\r\n"


async def fetch_twice(response: bytes, key: str = "a") -> list[bytes]:
    closed: asyncio.Queue[None] = asyncio.Queue()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        for byte in response:
            writer.write(bytes([byte]))
            await asyncio.sleep(0)
        writer.close()
        await writer.wait_closed()
        closed.put_nowait(None)

    bodies = []
    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        request = Request("GET", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", headers={"idempotency-key": key})
        for _ in range(2):
            bodies.append((await _wire.arun(_wire.exchange(request))).content)
            await closed.get()
    return bodies


@pytest.mark.parametrize("response", [SIZED, CHUNKED])
def test_a_response_is_read_in_pieces_and_a_closed_connection_is_replaced(response: bytes) -> None:
    assert asyncio.run(fetch_twice(response)) == [b"abcd"] * 2


@pytest.mark.parametrize("response", [SIZED, CHUNKED])
def test_a_response_that_is_cut_anywhere_has_an_unknown_outcome(response: bytes) -> None:
    for length in range(len(response)):
        with pytest.raises(FunkError, match=r"\(502\)"):
            asyncio.run(fetch_twice(response[:length]))


@pytest.mark.parametrize("key", ["a\r\nb: c", "a\x0b", "\x7f"])
def test_a_control_character_in_an_idempotency_key_is_rejected(key: str) -> None:
    with pytest.raises(ValueError, match="line break"):
        asyncio.run(fetch_twice(SIZED, key))
    with pytest.raises(ValueError, match="line break"):
        _wire.run(_wire.exchange(Request("GET", "http://127.0.0.1:0", headers={"idempotency-key": key})))


@pytest.mark.parametrize("response", [SIZED, CHUNKED])
def test_a_corrupt_response_never_hangs_or_raises_another_error(response: bytes) -> None:
    for _ in range(100):
        corrupt = bytearray(response)
        corrupt[random.randrange(len(corrupt))] = random.choice(b"-09f :\r\n\xff")
        with suppress(FunkError):
            asyncio.run(fetch_twice(bytes(corrupt)))
