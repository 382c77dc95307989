"""The program behind each proxy: a few workers, which increment counters."""

import asyncio
import contextlib
import urllib.parse

from .client import read, request

WORKERS = 4
# In the rows about load, a request takes this many seconds of a worker.
WORK = 0.2


class Program:
    """Handles a request even if its client has left. Probes need no worker, so the proxy sees only the latencies."""

    def __init__(self, work: float) -> None:
        self.work, self.workers = work, asyncio.Semaphore(WORKERS)

    async def handle(self, headers: dict[str, str]) -> int:
        url, key = urllib.parse.urlsplit(headers["funk-state"]), headers["funk-key"]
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
