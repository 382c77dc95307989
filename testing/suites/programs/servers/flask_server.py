"""Responds with its name, the key that Flask finds, and the one that the proxy found."""

import os

from flask import Flask, request


def describe(place: str, key: str = "", rest: str = "") -> list[str]:
    found = {"query": request.args.get("id"), "header": request.headers.get("x-user"), "cookie": request.cookies.get("user")}
    return [os.environ["NAME"], found.get(place, key) or "", request.headers.get("funk-key", "")]


app = Flask(__name__)
for rule in ["/<place>", "/<place>/<key>", "/<place>/<key>/<path:rest>"]:
    app.add_url_rule(rule, view_func=describe)
app.run("127.0.0.1", int(os.environ["PORT"]))
