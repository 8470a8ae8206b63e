"""Items that are prepared while the caller is busy."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pytest

from cacheservice.util.prefetch import prefetched

pytestmark = pytest.mark.usefixtures("virtual_time")


class Source:
    """Makes numbers, one a second."""

    def __init__(self, count: int, error: Exception | None = None) -> None:
        self.made: list[int] = []
        self.is_closed = False
        self._count = count
        self._error = error

    async def numbers(self) -> AsyncGenerator[int]:
        try:
            for number in range(self._count):
                await asyncio.sleep(1)
                self.made.append(number)
                yield number
            if self._error is not None:
                raise self._error
        finally:
            self.is_closed = True


async def test_the_next_item_is_made_while_the_caller_works() -> None:
    source = Source(5)
    loop = asyncio.get_running_loop()
    begin = loop.time()
    taken: list[int] = []
    async for number in prefetched(source.numbers()):
        await asyncio.sleep(1.5)
        assert source.made == list(range(min(5, number + 2)))
        taken.append(number)
    assert taken == list(range(5))
    assert loop.time() - begin == pytest.approx(1 + 5 * 1.5)


async def test_a_consumer_that_stops_early_leaves_nothing_running() -> None:
    source = Source(5)
    async with aclosing(prefetched(source.numbers())) as numbers:
        async for _ in numbers:
            break
    assert source.is_closed
    assert source.made == [0]


async def test_errors_reach_the_caller_after_the_items_before_them() -> None:
    numbers = prefetched(Source(2, ValueError("no more")).numbers())
    assert [await anext(numbers), await anext(numbers)] == [0, 1]
    with pytest.raises(ValueError, match="no more"):
        await anext(numbers)
