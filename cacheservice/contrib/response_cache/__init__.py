"""The parts of `cacheservice.contrib.fastapi.ResponseCache`, in the order in which a request meets them.

- `hooks` attaches the cache to an application: outside all middleware, and inside all of it.
- `inputs` records which request headers the application reads.
- `state` records which values of `request.state` the endpoint reads.
- `policy` derives the cache key and the tags from the request.
- `exchange` looks the response up, or records and stores it.
- `stored_response` is the cached value, with HTTP's rules for it.
"""
