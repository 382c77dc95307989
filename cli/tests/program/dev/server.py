"""The program that the tests of `funk dev` run. Its paths are /OPERATION/KEY."""

import os
from base64 import b64encode
from collections import Counter
from hashlib import sha1
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

memory: Counter[str] = Counter()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def state(self, method: str, body: bytes | None = None, path: str = "") -> bytes:
        url = urlsplit(self.headers["funk-state"])
        connection = HTTPConnection(url.netloc)
        connection.request(method, url.path + path, body, {"Connection": "close"})
        with connection.getresponse() as response:
            if response.status not in (200, 204, 404):
                raise HTTPException(response.read())
            return response.read()

    def respond(self, status: int, text: object = "", **headers: str) -> None:
        self.send_response(status)
        if status != 101:
            self.send_header("Content-Length", str(len(str(text))))
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(str(text).encode())

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        match self.path.split("/")[1]:
            case "durable":
                count = int(self.state("GET") or 0) + 1
                self.state("PUT", b"%d" % count)
                self.respond(200, count)
            case "memory":
                memory[self.path] += 1
                self.respond(200, memory[self.path])
            case "batch":
                self.state("POST", body, "/batch")
                self.respond(200)
            case "follow":
                self.respond(200, funk_follow="events")
            case "socket":
                key = self.headers["Sec-WebSocket-Key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
                accept = b64encode(sha1(key.encode()).digest()).decode()
                self.respond(101, upgrade="websocket", connection="upgrade", sec_websocket_accept=accept)
                length, mask = self.rfile.read(2)[1] & 127, self.rfile.read(4)
                text = [byte ^ mask[at % 4] for at, byte in enumerate(self.rfile.read(length))]
                self.wfile.write(bytes([0x81, length, *text]))
            case "node":
                self.respond(200, os.environ["FUNK_NODE"])
            case "crash":
                os._exit(3)
            case _:
                self.respond(500)

    do_POST = do_GET


assert Path(os.environ["FUNK_STATE_URL_FILE"]).read_text().startswith("http://")
print("listening")  # not flushed
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
