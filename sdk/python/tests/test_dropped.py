"""The SDK tells a dropped result from one that is used. That depends on the version of Python."""

import asyncio
import sys

from funk_cluster._dropped import is_result_dropped


def test_only_a_call_that_is_a_statement_drops_its_result() -> None:
    verdicts: list[bool] = []

    def call(**_: int) -> bool:
        verdicts.append(is_result_dropped(sys._getframe(), is_awaited=False))
        return False

    async def awaited() -> bool:
        await asyncio.sleep(0)
        verdicts.append(is_result_dropped(sys._getframe(), is_awaited=True))
        return False

    async def drop() -> None:
        call()
        call(keyword=1)
        await awaited()
        if not verdicts[-1] or call():
            return
        await awaited()

    async def use() -> bool:
        _ = call()
        _ = await awaited()
        await asyncio.gather(awaited())
        return not await awaited() and await awaited()

    # Python replaces the instructions of code that runs often.
    for _ in range(100):
        verdicts.clear()
        asyncio.run(drop())
        asyncio.run(use())
        assert verdicts == [True, True, True, False, True] + [False] * 5
