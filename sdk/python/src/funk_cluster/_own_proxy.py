"""Tells the requests of the program's own proxy from those of anyone else who reaches its port.

The peer's address cannot show that alone: servers rewrite it, and a reverse proxy on this machine has a local one. So the proxy sends a token.
"""

import hashlib
import hmac
import http.client
import ipaddress
import re
import socket
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

from ._caller import caller_of
from ._posted import PATH, Reply
from ._tasks import in_thread
from ._wire import FunkError, secret_url

HEADER = "funk-token"
TOKEN = re.compile(r"http://127\.0\.0\.1:([0-9]{1,5})/([0-9a-f]{64})")
# In seconds. A forged token may name a port that never responds.
CONFIRM_TIMEOUT = 5

REMOTE = Reply(403, b"only a proxy on this machine may send this request; give it --upstream http://127.0.0.1:PORT, or a Unix socket")
NO_TOKEN = Reply(403, b"only `funk proxy` 0.2.0 or later may send this request; upgrade the proxy before the program")
FOREIGN = Reply(403, b"this request is not from the program's own proxy; if FUNK_STATE_URL_FILE is set, give the proxy the same file")

# The token that has passed last. Each start of the proxy has a new one.
_known = ""


def _are_on_one_machine(own: object, peer: object) -> bool:
    """Takes the addresses of a connection. What is no IP address is a Unix socket, or is unknown."""
    if not (isinstance(own, tuple | list) and isinstance(peer, tuple | list)) or own[0] == peer[0]:
        return True
    try:
        addresses = [ipaddress.ip_address(str(address[0]).removeprefix("::ffff:")) for address in (own, peer)]
    except ValueError:
        return True
    return any(address.is_loopback or address.is_unspecified for address in addresses)


def _is_local(request: Mapping[str, Any]) -> bool:
    """Takes the scope of ASGI or the environment of WSGI. Their address of the client may come from `X-Forwarded-For`."""
    if isinstance(connection := request.get("gunicorn.socket") or request.get("werkzeug.socket"), socket.socket):
        try:
            own = connection.getsockname()
            return own[:1] == ("127.0.0.1",) or _are_on_one_machine(own, connection.getpeername())
        except OSError:
            return False
    own = request.get("server")
    return bool(own and own[0] == "127.0.0.1") or _are_on_one_machine(own, request.get("client"))


def _is_confirmed(port: int, digest: str) -> bool:
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=CONFIRM_TIMEOUT)) as connection:
            connection.request("GET", f"/{digest}")
            with connection.getresponse() as response:
                return response.getheader(HEADER) == "valid"
    except (OSError, OverflowError, http.client.HTTPException):
        return False


def _verify(token: str) -> Reply | None:
    global _known
    if not (parts := TOKEN.fullmatch(token)):
        return FOREIGN if token else NO_TOKEN
    try:
        is_own = hmac.compare_digest(parts[2], hashlib.sha256(secret_url().encode()).hexdigest())
    except FunkError:
        is_own = _is_confirmed(int(parts[1]), parts[2])
    if not is_own:
        return FOREIGN
    _known = token
    return None


def _screen(request: Mapping[str, Any], path: str, header: Callable[[str], str]) -> Reply | str | None:
    """The refusal, or a token that has yet to be verified."""
    caller = caller_of(header) if path == PATH else ""
    # `routes` and `readers` run no handler. `funk routes` has no token, and a proxy would take a refusal for an empty list.
    runs_handler = bool(header("funk-state")) or caller == "changes"
    if (runs_handler or caller in ("routes", "readers")) and not _is_local(request):
        return REMOTE
    if not runs_handler:
        return None
    token = header(HEADER)
    return None if token and token.isascii() and hmac.compare_digest(token, _known) else token


def refusal(request: Mapping[str, Any], path: str, header: Callable[[str], str]) -> Reply | None:
    """The response to a request that has the headers of the program's proxy, but is not from it."""
    screened = _screen(request, path, header)
    return _verify(screened) if isinstance(screened, str) else screened


async def async_refusal(request: Mapping[str, Any], path: str, header: Callable[[str], str]) -> Reply | None:
    screened = _screen(request, path, header)
    return await in_thread(_verify, screened) if isinstance(screened, str) else screened
