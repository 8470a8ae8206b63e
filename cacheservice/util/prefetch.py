"""Lets an asynchronous generator run one item ahead of its consumer."""

import asyncio
from collections.abc import AsyncGenerator
from typing import TypeVar

Item = TypeVar("Item")


async def prefetched(items: AsyncGenerator[Item]) -> AsyncGenerator[Item]:
    """Yields the items, producing the next one in the background while the caller handles the current one.

    Must be closed, as with contextlib.aclosing, unless it is exhausted.
    """
    next_item = asyncio.ensure_future(anext(items, None))
    try:
        while (item := await next_item) is not None:
            next_item = asyncio.ensure_future(anext(items, None))
            yield item
    finally:
        next_item.cancel()
        await asyncio.wait((next_item,))
        await items.aclose()
