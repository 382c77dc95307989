"""A mock mail provider that records its own concurrency and rate. The examples `mail` and `letters` of all three languages call it, on PROVIDER_PORT or 9000.

POST /send/TENANT   responds with a receipt, after the delay
PUT  /delay         sets that delay, in seconds
GET  /peaks         the most calls at once, at once for one tenant, and in 5 s
GET  /calls         each call that has ended
"""

import json
import os
import threading
import time
from bisect import bisect_left
from collections import Counter
from dataclasses import asdict, dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# In seconds.
PERIOD = 5


@dataclass(frozen=True)
class Call:
    id: str
    tenant: str
    text: str
    # By `time.monotonic`.
    began: float
    ended: float


class Provider:
    def __init__(self) -> None:
        self.delay = 1.0
        self.calls: list[Call] = []
        self._lock = threading.Lock()
        self._running = Counter[str]()
        self._beginnings: list[float] = []
        self.peaks = {"concurrency": 0, "per_tenant": 0, "per_period": 0}

    def send(self, id: str, tenant: str, text: str) -> str:
        with self._lock:
            self._running[tenant] += 1
            self._beginnings.append(began := time.monotonic())
            recent = len(self._beginnings) - bisect_left(self._beginnings, began - PERIOD)
            now = {"concurrency": self._running.total(), "per_tenant": self._running[tenant], "per_period": recent}
            self.peaks = {name: max(peak, now[name]) for name, peak in self.peaks.items()}
        time.sleep(self.delay)
        with self._lock:
            self._running[tenant] -= 1
            self.calls.append(Call(id, tenant, text, began, time.monotonic()))
        return f"receipt-{id}"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        text = self.read_body().decode(errors="replace")
        self.respond(provider.send(self.headers.get("idempotency-key", ""), self.path.removeprefix("/send/"), text))

    def do_PUT(self) -> None:
        provider.delay = float(self.read_body())
        self.respond("")

    def do_GET(self) -> None:
        self.respond(json.dumps([*map(asdict, provider.calls.copy())] if self.path == "/calls" else provider.peaks) + "\n")

    def read_body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("content-length", 0)))

    def respond(self, text: str) -> None:
        self.send_response_only(200)
        self.send_header("content-length", str(len(text.encode())))
        try:
            self.end_headers()
            self.wfile.write(text.encode())
        except ConnectionError:
            self.log_message("the caller of %s has gone", self.path)


provider = Provider()

if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PROVIDER_PORT", "9000"))), Handler) as server:
        # The default backlog of five would delay a burst of calls.
        server.socket.listen(1024)
        server.serve_forever()
