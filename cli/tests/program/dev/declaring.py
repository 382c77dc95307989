"""A program that declares the routes in routes.json, and responds to other requests with their kind and key."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if (self.path, self.headers["funk-caller"]) == ("/.funk", "routes"):
            body = Path("routes.json").read_bytes()
        else:
            body = f"{self.headers['funk-kind']} {self.headers['funk-key']}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
