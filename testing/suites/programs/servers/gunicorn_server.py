"""Counts requests and timers in durable state, on sync workers of gunicorn. The argument is their number."""

import http.client
import json
import os
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit
from wsgiref.types import StartResponse, WSGIEnvironment


def call(method: str, url: str, body: bytes = b"") -> bytes:
    address = urlsplit(url).netloc
    connection = http.client.HTTPConnection(address)
    try:
        connection.request(method, url.partition(address)[2], body)
        response = connection.getresponse()
        if response.status not in (200, 204, 404):
            raise OSError(f"{response.status} {response.read()!r}")
        return response.read()
    finally:
        connection.close()


def app(request: WSGIEnvironment, respond: StartResponse) -> list[bytes]:
    """A POST counts, and sets the timer that its query names. Every response has the counts."""
    body = b""
    if url := request.get("HTTP_FUNK_STATE"):
        body = call("GET", url) or b"{}"
        if request["REQUEST_METHOD"] == "POST":
            counts = Counter(json.loads(body))
            counts["timers" if "HTTP_FUNK_TIMER" in request else "requests"] += 1
            body = json.dumps(counts).encode()
            call("PUT", url, body)
            if timer := request["QUERY_STRING"]:
                call("PUT", f"{url}/timers/{timer}?after=0.02")
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body]


if __name__ == "__main__":
    flags = ["--workers", sys.argv[1], "--bind", f"127.0.0.1:{os.environ['PORT']}", "--chdir", str(Path(__file__).parent)]
    os.execv(sys.executable, [sys.executable, "-B", "-m", "gunicorn", *flags, "--no-control-socket", "gunicorn_server:app"])
