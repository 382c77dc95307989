import actions
from flask import Flask, Response, request
from funk_cluster.wsgi import FunkMiddleware, entity

flask = Flask(__name__)
app = FunkMiddleware(flask)


@flask.route("/<route>/<key>/<name>", methods=["GET", "POST"])
def act(route: str, key: str, name: str) -> Response:
    return Response(actions.run(name, entity(request.environ)), headers=request.args.to_dict())
