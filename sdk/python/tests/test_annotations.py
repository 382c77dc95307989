"""From Python 3.14, an annotation needs no quotes for a class that is defined later, or only for type checkers."""

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
from funk_cluster import Kind
from funk_cluster._messages import pack, reply_reader
from funk_cluster._posted import _suffix

if TYPE_CHECKING:
    from funk_cluster import AsyncEntity


@dataclass
class Add:
    count: int


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at once")
def test_a_handler_may_name_a_class_that_does_not_exist_at_run_time() -> None:
    carts = Kind("cart", int)

    @carts.timer("remind")
    async def remind(cart: AsyncEntity[int], suffix: str) -> None:
        pass

    @carts.on(Add)
    async def add(cart: AsyncEntity[int], message: Add) -> Add:
        return message

    assert _suffix(remind, "remind:7") == ["7"]
    assert reply_reader(Add, None, add)(pack(Add(1))) == Add(1)
