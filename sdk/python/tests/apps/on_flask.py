import actions
import kinds
import payments
import processes
from flask import Flask, Response, request
from funk_cluster import Entity, QueryError
from funk_cluster.wsgi import FunkMiddleware, entity

flask = Flask(__name__)
app = FunkMiddleware(flask, kinds.KINDS)


@flask.errorhandler(QueryError)
def pass_on(error: QueryError) -> tuple[str, int]:
    return error.message, error.status


@flask.get("/tickets")
def find() -> list[str]:
    return processes.by_price.find_sync(prefix=(request.args["owner"],), cursor=request.args.get("cursor")).keys()


@flask.post("/pay")
def pay() -> str:
    return str(payments.wallets.call_sync(request.args["wallet"], payments.Pay(100)))


@flask.post("/wallets/<int:id>")
@payments.wallets.view("id", state="inline")
def deposit(wallet: Entity[int], id: int) -> list[int]:
    return payments.deposit(wallet)


@flask.route("/<route>/<key>/<name>", methods=["GET", "POST"])
def act(route: str, key: str, name: str) -> Response | list[str]:
    if "authorization" in request.headers:
        return kinds.act(entity(request.environ, kinds.carts, key), name)
    return Response(actions.run(name, entity(request.environ)), headers=request.args.to_dict())
