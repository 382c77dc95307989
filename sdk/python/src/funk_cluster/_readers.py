"""Tells the proxy which handlers of changes the program has, and runs them for the pages that it posts."""

import inspect
import json
from collections.abc import Callable, Mapping

from ._caller import caller_of
from ._changes import read_page, readers_of
from ._json import parse
from ._kind import Kind
from ._posted import PATH, Reply
from ._tasks import in_thread, logger


def is_posted(path: str, header: Callable[[str], str]) -> bool:
    return path == PATH and caller_of(header) in ("readers", "changes")


async def handle(kinds: Mapping[str, Kind], header: Callable[[str], str], body: bytes) -> Reply:
    try:
        readers = readers_of(kinds)
        if caller_of(header) == "readers":
            declared = [{"name": name, "kinds": names, "state": reader.has_state} for name, (reader, names) in readers.items()]
            return Reply(200, json.dumps({"readers": declared}).encode())
        posted = parse(body)
        if posted["reader"] not in readers:
            return Reply(404, b"the program has no such handler of changes")
        reader, _ = readers[posted["reader"]]
        page = read_page(posted, kinds)
        result = reader.run_alone(page) if inspect.iscoroutinefunction(reader.handler) else await in_thread(reader.run_alone, page)
        # A decorator may hide that the handler is `async`.
        if inspect.isawaitable(result):
            with reader.alone():
                await result
        return Reply(204, added={"funk-changes": "[]"})
    except Exception as error:
        logger.exception("a handler of changes failed")
        return Reply(500, f"the handler raised {type(error).__name__}; see the program's log".encode())
