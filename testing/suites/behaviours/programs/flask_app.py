"""The table's program on Flask."""

from collections.abc import Callable
from typing import Any

from flask import Flask, Response, jsonify, redirect, request
from funk_cluster import Entity, Kind
from funk_cluster.wsgi import FunkMiddleware
from python_kinds import KINDS, PORT, ROUTES, Redirect, run
from werkzeug.serving import run_simple

app = Flask(__name__)
app.register_error_handler(Redirect, lambda _: redirect("/", 303))


def endpoint(kind: Kind[Any] | None, view: Callable[..., object]) -> Callable[..., Response]:
    def respond(entity: Entity[Any] | None = None, /, **parameters: str) -> Response:
        return jsonify(run(view, entity, parameters, request.method, request.get_data(), request.headers.get("x-user", "")))

    return kind.view("key")(respond) if kind else respond


for methods, path, kind, view in ROUTES:
    app.add_url_rule(path.replace("{", "<").replace("}", ">"), path, endpoint(kind, view), methods=methods)
run_simple("127.0.0.1", PORT, FunkMiddleware(app, KINDS), threaded=True)
