from typing import Any

import actions
import kinds
import payments
import processes
import table
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, HttpResponseBase, JsonResponse, StreamingHttpResponse
from django.urls import include, path
from funk_cluster import Entity, QueryError
from funk_cluster.wsgi import FunkMiddleware, entity


def act(request: HttpRequest, route: str, key: str, name: str) -> HttpResponseBase:
    if "authorization" in request.headers:
        return JsonResponse(kinds.act(entity(request.META, kinds.carts, key), name), safe=False)
    body = actions.run(name, entity(request.META))
    return (HttpResponse if isinstance(body, str) else StreamingHttpResponse)(body, headers=request.GET.dict())


def find(request: HttpRequest) -> HttpResponseBase:
    try:
        page = processes.by_price.find_sync(prefix=(request.GET["owner"],), cursor=request.GET.get("cursor"))
    except QueryError as error:
        return HttpResponse(error.message, status=error.status)
    return JsonResponse(page.keys(), safe=False)


def pay(request: HttpRequest) -> HttpResponseBase:
    return JsonResponse(payments.wallets.call_sync(request.GET["wallet"], payments.Pay(100)), safe=False)


@payments.wallets.view("id", state="inline")
def deposit(wallet: Entity[int], request: HttpRequest, id: int) -> HttpResponseBase:
    return JsonResponse(payments.deposit(wallet), safe=False)


table.configure_django(
    # Only the routes of `actions` are exempt. A timer on a route of its own would get 301.
    MIDDLEWARE=["django.middleware.security.SecurityMiddleware"],
    SECURE_SSL_REDIRECT=True,
    SECURE_REDIRECT_EXEMPT=["^(url|inline)/"],
)
table.urlpatterns.extend([path("<route>/<key>/<name>", act), path("tickets", find), path("pay", pay), path("wallets/", include([path("<int:id>", deposit)]))])
site = FunkMiddleware(get_wsgi_application(), kinds.KINDS)


def app(environ: Any, start_response: Any) -> Any:
    is_row = environ["PATH_INFO"].startswith("/table/")
    return (table.app_for(environ["PATH_INFO"]) if is_row else site)(environ, start_response)
