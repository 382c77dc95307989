"""The program behind each proxy: a few workers, which increment counters and handle messages."""

import asyncio
import contextlib
import json
import time
import urllib.parse

from .client import read, request

WORKERS = 4
# In the rows about load, a request takes this many seconds of a worker.
WORK = 0.2
# A request for a key that begins with `sender` sends a message to so many keys.
RECEIVERS = 500
# A message takes this many seconds of a worker.
MESSAGE_WORK = 0.001


class Program:
    """Handles a request even if its client has left. Probes need no worker, so the proxy sees only the latencies."""

    def __init__(self, work: float) -> None:
        self.work, self.workers = work, asyncio.Semaphore(WORKERS)
        # How many messages it has handled, and when those that it sends are due.
        self.messages, self.burst_at = 0, 0.0

    async def handle(self, headers: dict[str, str]) -> int:
        url, key = urllib.parse.urlsplit(headers["funk-state"]), headers["funk-key"]
        if headers["funk-caller"] == "message":
            async with self.workers:
                await asyncio.sleep(MESSAGE_WORK)
            self.messages += 1
            return 200
        if key.startswith("sender"):
            after = max(0, self.burst_at - time.monotonic())
            sends = [{"method": "POST", "path": f"/send?key=receiver{number}&after={after:.3f}", "text": key} for number in range(RECEIVERS)]
            return (await request(url.port or 0, "POST", f"{url.path}/batch", json.dumps(sends).encode())).status or 500
        return await self.increment(url, key)

    async def increment(self, url: urllib.parse.SplitResult, key: str) -> int:
        async with self.workers:
            done = asyncio.create_task(asyncio.sleep(self.work))
            value = await request(url.port or 0, "GET", url.path)
            if key == "busy":
                await asyncio.sleep(WORK)
            count = int(value.body) if value.status == 200 else 0
            written = await request(url.port or 0, "PUT", url.path, b"%d" % (count + 1))
            await done
        return 200 if written.status == 204 else 500

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                headers = (await read(reader))[1]
                status = await self.handle(headers) if "funk-state" in headers else 200
                writer.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % status)
