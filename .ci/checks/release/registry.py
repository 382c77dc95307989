#!/usr/bin/env python3
"""Serves a folder on loopback as a registry of crates and npm packages, while a command runs. It holds one version of each package.

Usage: registry.py FOLDER COMMAND... The command's cargo knows the registry as `local`, and LOCAL_NPM has its URL for npm.
"""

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
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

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


def main(folder: str, command: list[str]) -> int:
    server = ThreadingTCPServer(("127.0.0.1", 0), functools.partial(Registry, directory=folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_address[1]}"
    store(folder, "index/config.json", json.dumps({"api": url, "dl": url + "/crates/{crate}-{version}.crate"}).encode())
    variables = {
        "CARGO_REGISTRIES_LOCAL_INDEX": f"sparse+{url}/index/",
        "CARGO_REGISTRIES_LOCAL_TOKEN": "unchecked",
        "LOCAL_NPM": f"{url}/npm/",
        "LOCAL_REGISTRY_FOLDER": folder,
    }
    return subprocess.call(command, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]) if len(sys.argv) > 2 else __doc__)
