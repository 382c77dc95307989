"""Turns the endpoints of an application into the routes that `funk dev` and `funk routes` ask for."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal, TypedDict, get_args

from ._times import Duration, seconds

State = Literal["url", "inline", "pipelined"]

# The attribute of a dependency or a view that has its `Declaration`.
DECLARATION = "_funk_declaration"
LITERAL = re.compile(r"[A-Za-z0-9._~@$+-]+")


class RouteOptions(TypedDict, total=False):
    """The options of the proxy's `--route`. With `state="inline"` the value arrives with the request."""

    state: State
    deadline: Duration


class Declaration:
    """Says that a parameter of an endpoint is the key of an entity."""

    def __init__(self, kind: str, parameter: str, options: RouteOptions) -> None:
        if unknown := sorted(options.keys() - RouteOptions.__optional_keys__):
            raise TypeError(f"a route has no option {unknown[0]}; it takes state and deadline")
        self.parameter = parameter
        self.settings = f"kind={kind}"
        if "state" in options:
            if options["state"] not in get_args(State):
                raise ValueError(f"`state` is one of {', '.join(get_args(State))}, not {options['state']!r}")
            self.settings += f" state={options['state']}"
        if "deadline" in options:
            self.settings += f" deadline={seconds(options['deadline'])}"


@dataclass(frozen=True)
class Endpoint:
    """A path in Starlette's syntax, such as `/files/{id:int}/{rest:path}`, and where its key is."""

    path: str
    declaration: Declaration | None = None
    # Such as `header` and `x-user`.
    source: str = ""
    name: str = ""

    def prefix(self) -> list[str]:
        def convert(segment: str) -> str:
            if (parameter := re.fullmatch(r"\{(\w+)(:\w+)?\}", segment)) and ("path", parameter[1]) == (self.source, self.name):
                return "{key}"
            return segment if LITERAL.fullmatch(segment) else "*"

        return [convert(segment) for segment in takewhile(lambda segment: ":path}" not in segment, self.path.split("/")) if segment]


def _captures(keyed: list[str], keyless: list[str]) -> bool:
    """Whether a keyed prefix would give an unrelated endpoint a key, as `/orders/{key}` gives one to `/orders/search`."""
    if len(keyed) > len(keyless) or any(ours not in ("*", "{key}", theirs) for ours, theirs in zip(keyed, keyless)):
        return False
    return "{key}" not in keyed or keyless[keyed.index("{key}")] != "*"


def routes_of(endpoints: Iterable[Endpoint]) -> list[str]:
    """Routes in the syntax of `--route`. It cannot express a key that is only a part of a segment, or spans several."""
    routes: set[str] = set()
    keyed: list[list[str]] = []
    keyless: list[list[str]] = []
    for endpoint in endpoints:
        prefix = endpoint.prefix()
        if not endpoint.declaration:
            keyless.append(prefix)
        elif endpoint.source != "path" or "{key}" in prefix:
            source = "" if endpoint.source == "path" else f" key={endpoint.source}:{endpoint.name}"
            routes.add(f"/{'/'.join(prefix)}{source} {endpoint.declaration.settings}")
            keyed.append(prefix)
    taken = [[segment.replace("{key}", "*") for segment in prefix] for prefix in keyed]
    for prefix in keyless:
        if prefix not in taken and any(_captures(other, prefix) for other in keyed):
            routes.add(f"/{'/'.join(prefix)} key=none")
    return sorted(routes)
