import actions
import kinds
from flask import Flask, Response, request
from funk_cluster.wsgi import FunkMiddleware, entity

flask = Flask(__name__)
app = FunkMiddleware(flask, kinds.KINDS)


@flask.route("/<route>/<key>/<name>", methods=["GET", "POST"])
def act(route: str, key: str, name: str) -> Response | list[str]:
    if "authorization" in request.headers:
        return kinds.act(entity(request.environ, kinds.carts, key), name)
    return Response(actions.run(name, entity(request.environ)), headers=request.args.to_dict())
