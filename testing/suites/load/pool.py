"""A program with a fixed pool of workers, each of which accepts a connection only when it is free. The argument is their number."""

import contextlib
import http.server
import os
import sys
import threading
import time
import urllib.request


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        """`/start/KEY` starts a job that takes a minute. `/inline/KEY` and `/url/KEY` write a value, each in its own way."""
        self.rfile.read(int(self.headers.get("content-length", 0)))
        state, changes = self.headers.get("funk-state"), "[]"
        if self.headers.get("funk-caller") == "job":
            time.sleep(60)
        elif self.path.startswith("/inline/"):
            changes = '[{"method": "PUT", "path": "", "text": "1"}]'
        elif state:
            url = f"{state}/jobs/long" if self.path.startswith("/start/") else state
            urllib.request.urlopen(urllib.request.Request(url, b"", method="PUT")).close()
        self.send_response(200)
        self.send_header("funk-changes", changes)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def work(server: http.server.HTTPServer) -> None:
    while True:
        connection, peer = server.socket.accept()
        with connection, contextlib.suppress(OSError):
            Handler(connection, peer, server)


def main() -> None:
    http.server.HTTPServer.request_queue_size = 4096
    server = http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
    for _ in range(int(sys.argv[1])):
        threading.Thread(target=work, args=[server]).start()


main()
