"""Caches responses of FastAPI and Starlette applications. docs/guides/fastapi.md explains what is cached.

`cache` has `ResponseCache`. These are its parts, in the order in which a request meets them:

- `hooks` attaches the cache to an application: outside all middleware, and inside all of it.
- `inputs` records which request headers the application reads.
- `state` records which values of `request.state` the endpoint reads.
- `policy` derives the cache key and the tags from the request.
- `exchange` looks the response up, or records and stores it.
- `stored_response` is the cached value, with HTTP's rules for it.
"""

from cacheservice.contrib.fastapi.cache import ResponseCache, origin_busy_handler
from cacheservice.contrib.fastapi.policy import INCIDENTAL_HEADERS

__all__ = ["INCIDENTAL_HEADERS", "ResponseCache", "origin_busy_handler"]
