"""Rooms whose state lives only in memory, and follows its shard through a rollout. Run it behind:

    funk proxy --key path:1 --acquire /acquire --release /release --prepare /prepare --export /export --import /import

POST /rooms/NAME counts a visit, GET reads the count, and a WebSocket there receives it.
Arguments: the port, and optionally the bytes of each shard's archive and the seconds that indexes take to build.
"""

import base64
import hashlib
import json
import sys
import threading
import time
from dataclasses import dataclass, field
from http.client import HTTPMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

ARCHIVE_BYTES = int(sys.argv[2]) if len(sys.argv) > 2 else 1 << 20
INDEX_SECONDS = float(sys.argv[3]) if len(sys.argv) > 3 else 1.0
WEBSOCKET_SUFFIX = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455


@dataclass
class Shard:
    archive: bytes  # large, and never changes
    visits: dict[str, int] = field(default_factory=dict)  # small, and changes all the time
    epoch: int = 0


lock = threading.Lock()
owned: dict[int, Shard] = {}
arriving: dict[int, Shard] = {}  # imported, but possibly stale
indexed: set[int] = set()


def build_indexes(shards: list[dict[str, Any]]) -> None:
    """Stands for a slow warm-up that needs no ownership."""
    missing = {entry["shard"] for entry in shards} - indexed
    if missing:
        time.sleep(INDEX_SECONDS)
        indexed.update(missing)


class Rooms(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1  # head and body in one packet
    raw_requestline: bytes

    def parse_request(self) -> bool:
        """The proxy has checked the request. The standard parser would take half of this program's time."""
        self.command, self.path, self.request_version = self.raw_requestline.decode().split()
        self.headers, self.close_connection = HTTPMessage(), False
        while line := self.rfile.readline().strip():
            name, _, value = line.decode("latin-1").partition(": ")
            self.headers.set_raw(name, value)
        return True

    def respond(self, body: bytes = b"", headers: dict[str, str] | None = None, status: int = 200) -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def prepare(self, body: bytes) -> None:
        request = json.loads(body)
        for entry in request.get("cancelled", []):
            arriving.pop(entry["shard"], None)
            indexed.discard(entry["shard"])
        build_indexes(request["shards"])
        self.respond()

    def export(self, body: bytes) -> None:
        request = json.loads(body)
        shard = owned[request["shard"]]
        with lock:
            visits = json.dumps(shard.visits).encode() + b"\n"
        if request["since"]:  # the next owner has the archive
            self.respond(visits, {"funk-part": "changes"})
        else:
            self.respond(visits + shard.archive, {"funk-mark": "archive"})

    def import_(self, body: bytes) -> None:
        number = int(self.headers["funk-shard"])
        visits, _, archive = body.partition(b"\n")
        if self.headers["funk-part"] == "changes":
            archive = arriving[number].archive
        arriving[number] = Shard(archive, json.loads(visits))
        self.respond()

    def acquire(self, body: bytes) -> None:
        shards = json.loads(body)["shards"]
        build_indexes(shards)
        for entry in shards:
            number = entry["shard"]
            if number in owned and owned[number].epoch == entry["epoch"]:
                continue  # the proxy repeats itself after a broken connection
            imported = arriving.pop(number, None)
            owned[number] = imported if imported and entry.get("current") else Shard(bytes(ARCHIVE_BYTES))
            owned[number].epoch = entry["epoch"]
        self.respond()

    def release(self, body: bytes) -> None:
        numbers = [entry["shard"] for entry in json.loads(body)["shards"]]
        released = [owned.pop(number, None) for number in numbers]
        indexed.difference_update(numbers)
        self.respond()
        self.wfile.flush()
        released.clear()  # after the response, for which the shards' requests wait

    def watch(self, count: bytes) -> None:
        """Sends the count, and keeps the WebSocket open. The proxy closes it when the shard moves."""
        accept = hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_SUFFIX).encode()).digest()
        self.send_response_only(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(accept).decode())
        self.end_headers()
        self.wfile.write(bytes([0x81, len(count)]) + count)
        self.wfile.flush()
        self.rfile.read(1)
        self.close_connection = True

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        hooks = {"/acquire": self.acquire, "/release": self.release}
        hooks |= {"/prepare": self.prepare, "/export": self.export, "/import": self.import_}
        if self.path in hooks:
            return hooks[self.path](body)
        if "funk-shard" not in self.headers:
            return self.respond(status=404)
        visits = owned[int(self.headers["funk-shard"])].visits
        with lock:
            count = visits[self.path] = visits.get(self.path, 0) + (self.command == "POST")
        if "Sec-WebSocket-Key" in self.headers:
            return self.watch(b"%d" % count)
        self.respond(b"%d" % count)

    do_POST = do_GET


ThreadingHTTPServer.request_queue_size = 1024
server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Rooms)
print(f"http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
