"""The program behind the proxies, and an HTTP client that keeps its connections."""

import contextlib
import http.client
import http.server
import random
import threading
import time
import urllib.parse

# Values are cut from this, so that they do not compress.
NOISE = random.Random(1).randbytes(512 << 10)
# A proxy may have closed a connection that was idle for longer.
IDLE_SECONDS = 4
connections = threading.local()


def request(port: int, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    """Sends a request over this thread's connection to the port. The status is 0 if that breaks."""
    connection, used = vars(connections).get(str(port)) or (http.client.HTTPConnection("127.0.0.1", port, timeout=30), 0)
    if time.monotonic() > used + IDLE_SECONDS:
        connection.close()
    vars(connections)[str(port)] = connection, time.monotonic()
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return 0, str(error).encode()


class Program(http.server.BaseHTTPRequestHandler):
    """`POST /KEY/VERSION/SIZE` stores a value that begins with this path, and `GET` checks it. `PUT /KEY` runs its body as a batch."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def value(self) -> bytes:
        size = int(self.path.split("/")[-1])
        return self.path.encode() + NOISE[len(self.path) : size]

    def state(self, method: str, below: str = "", body: bytes = b"") -> tuple[int, bytes]:
        url = urllib.parse.urlsplit(self.headers["funk-state"])
        return request(url.port or 0, method, url.path + below, body)

    def do_POST(self) -> None:
        self.respond(200 if self.state("PUT", body=self.value())[0] == 204 else 500)

    def do_GET(self) -> None:
        self.respond(200 if self.state("GET") == (200, self.value()) else 500)

    def do_PUT(self) -> None:
        self.respond(self.state("POST", "/batch", self.rfile.read(int(self.headers["content-length"])))[0] or 500)

    def do_OPTIONS(self) -> None:
        self.respond(200)

    def respond(self, status: int) -> None:
        self.wfile.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % status)


def serve() -> int:
    """Starts the program, and returns its port."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Program)
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port
