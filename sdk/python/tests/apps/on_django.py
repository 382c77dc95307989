import actions
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse
from django.urls import path
from funk_cluster.wsgi import FunkMiddleware, entity


def act(request: HttpRequest, route: str, key: str, name: str) -> HttpResponseBase:
    body = actions.run(name, entity(request.META))
    return (HttpResponse if isinstance(body, str) else StreamingHttpResponse)(body, headers=request.GET.dict())


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
urlpatterns = [path("<route>/<key>/<name>", act)]
app = FunkMiddleware(get_wsgi_application())
