"""Serves a folder on loopback as a registry of crates and npm packages, while a command runs. It holds one version of each package.

The command's cargo knows the registry as `local`, and LOCAL_NPM has its URL for npm.
"""

import argparse
import base64
import functools
import hashlib
import io
import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from ..arguments import absolute, parser_of

# Rules of crates.io.
MAX_CRATE_BYTES = 10 << 20
REQUIRED_FIELDS = ("description", "license")
BURST_CRATES = 5


class Registry(SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    crate_uploads = itertools.count()

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path.startswith("/npm/"):
            self.add_npm_package(json.loads(body))
        elif next(self.crate_uploads) == BURST_CRATES:
            self.respond(429, "too many new crates")
        else:
            parts = io.BytesIO(body)
            metadata, crate = (parts.read(int.from_bytes(parts.read(4), "little")) for _ in range(2))
            self.add_crate(json.loads(metadata), crate)

    def add_crate(self, metadata: Any, crate: bytes) -> None:
        if len(crate) > MAX_CRATE_BYTES or not all(metadata[field] for field in REQUIRED_FIELDS):
            return self.respond(400, f"a crate needs {REQUIRED_FIELDS}, and has at most {MAX_CRATE_BYTES} bytes")
        for dependency in metadata["deps"]:
            dependency["req"] = dependency.pop("version_req")
            if alias := dependency.pop("explicit_name_in_toml", None):
                dependency.update(package=dependency["name"], name=alias)
        name = metadata["name"]
        entry = {field: metadata[field] for field in ("name", "vers", "deps", "features")}
        entry["cksum"] = hashlib.sha256(crate).hexdigest()
        store(self.directory, f"crates/{name}-{metadata['vers']}.crate", crate)
        store(self.directory, f"index/{name[:2]}/{name[2:4]}/{name}", json.dumps(entry).encode())
        self.respond(200)

    def add_npm_package(self, package: Any) -> None:
        [(file, attachment)] = package.pop("_attachments").items()
        [version] = package["versions"].values()
        version["dist"]["tarball"] = f"http://{self.headers['Host']}/npm/{file}"
        store(self.directory, f"npm/{file}", base64.b64decode(attachment["data"]))
        store(self.directory, f"npm/{package['name']}", json.dumps(package).encode())
        self.respond(200)

    def respond(self, status: int, error: str | None = None) -> None:
        body = json.dumps({"errors": [{"detail": error}]} if error else {}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


def store(folder: str, name: str, content: bytes) -> None:
    path = Path(folder, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


@contextmanager
def served(folder: Path) -> Iterator[dict[str, str]]:
    """Serves the folder, and yields the variables that name the registry."""
    with ThreadingTCPServer(("127.0.0.1", 0), functools.partial(Registry, directory=str(folder))) as server:
        # A connection that a client has left open must not delay the end.
        server.daemon_threads = True
        url = f"http://127.0.0.1:{server.server_address[1]}"
        store(str(folder), "index/config.json", json.dumps({"api": url, "dl": url + "/crates/{crate}-{version}.crate"}).encode())
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"CARGO_REGISTRIES_LOCAL_INDEX": f"sparse+{url}/index/", "CARGO_REGISTRIES_LOCAL_TOKEN": "unchecked", "LOCAL_NPM": f"{url}/npm/"}
        finally:
            server.shutdown()


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("folder", type=absolute)
    parser.add_argument("program", help="the command's program")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="the command's arguments")
    arguments = parser.parse_args()
    with served(arguments.folder) as variables:
        return subprocess.call([arguments.program, *arguments.arguments], env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main())
