"""Accounts behind `funk proxy --state`. A timer delivers each transfer, so a backup must keep values, timers and receipts consistent.

POST /accounts/A/pay/B debits A by 1. PROXIES names the ports through which its timer credits B.
POST /accounts/A/send/B credits B by a message instead.
The argument is the seed of its random choices.
"""

import json
import os
import random
import sys
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

OPENER = build_opener(ProxyHandler({}))


def call(method: str, url: str, body: bytes = b"", headers: dict[str, str] | None = None) -> bytes:
    try:
        with OPENER.open(Request(url, body, headers or {}, method=method), timeout=10) as response:
            return bytes(response.read())
    except HTTPError as error:
        if error.code == 404:
            return b""
        raise


class Bank(BaseHTTPRequestHandler):
    def act(self, state: str) -> bytes:
        if timer := self.headers["funk-timer"]:
            receiver, transfer = timer.split("-")
            port = random.choice(os.environ["PROXIES"].split())
            # Before the first use of the state, so that two accounts that pay each other hold no locks.
            call("POST", f"http://127.0.0.1:{port}/accounts/{receiver}/credit", headers={"Idempotency-Key": transfer})
        account = json.loads(call("GET", state) or '{"balance": 0, "paid": 0, "delivered": 0}')
        match self.path.split("/")[3:]:
            case _ if timer:
                account["delivered"] += 1
            case _ if self.path == "/inbox":
                account["balance"] += int(self.rfile.read(int(self.headers["content-length"])))
            case ["send", receiver]:
                account["balance"] -= 1
                account["paid"] += 1
                call("POST", f"{state}/send?key={receiver}{random.choice(['', '&after=0.5'])}", b"1")
            case ["credit"]:
                account["balance"] += 1
            case ["pay", receiver]:
                account["balance"] -= 1
                account["paid"] += 1
                call("PUT", f"{state}/timers/{receiver}-{uuid.uuid4().hex}?after=0.2")
        value = json.dumps(account).encode()
        if self.command == "POST":
            call("PUT", state, value)
        return value

    def do_GET(self) -> None:
        try:
            status, body = 200, self.act(state) if (state := self.headers["funk-state"]) else b""
        except OSError as error:
            status, body = 503, str(error).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


random.seed(sys.argv[1] + os.environ["NAME"])
ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Bank).serve_forever()
