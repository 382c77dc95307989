"""Gives the views of Flask, Django and Starlette their entities."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from ._entity import AsyncEntity, Entity
from ._exceptions import async_discarding, discarding
from ._kind import Kind
from ._response import current_request, session_of
from ._routes import DECLARATION, Declaration
from ._session import Session
from ._wire import FunkError


def with_entity(kind: Kind, declaration: Declaration, view: Callable[..., Any]) -> Any:
    def session(named: Mapping[str, Any]) -> Session:
        request = current_request.get({})
        parameters = {**request.get("path_params", {}), **named}
        if declaration.parameter not in parameters:
            raise FunkError(500, f"the path of {view.__name__} has no parameter {declaration.parameter}")
        return session_of(request, kind, parameters[declaration.parameter])

    def sync_view(*arguments: Any, **named: Any) -> Any:
        with discarding(own := session(named)):
            return view(Entity(own), *arguments, **named)

    async def async_view(*arguments: Any, **named: Any) -> Any:
        async with async_discarding(own := session(named)):
            return await view(AsyncEntity(own), *arguments, **named)

    wrapper = functools.wraps(view)(async_view if inspect.iscoroutinefunction(view) else sync_view)
    setattr(wrapper, DECLARATION, declaration)
    return wrapper
