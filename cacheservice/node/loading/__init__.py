"""Decides who loads a missing value, who waits for it, and how many loads run at a time.

The rest of the program uses three modules:

- loading.py: `Loading`, which is `shard.loading`. It makes every decision, and never waits.
- waiting.py: `Waiting`, which is `node.waiting`. It waits for other callers' loads and for permits.
- messages.py: what nodes send each other to lend permits.

The verifier also uses the class `LoadLimits`, for a rate limit of its own.

Behind `Loading` are the leases (leases.py), the permits of each origin and their queue (origins.py,
permits.py), the rate limits (load_limits.py) and the settle windows (settling.py). Behind `Waiting` are
lease_waits.py, loading_read.py and lending.py. docs/design/loading.md gives the reasons for the rules.

The node cannot tell whether a Redis client is loading. Until the `SET` comes, the readers of a slow key send
the same commands as those of a key that nobody writes. Under a limit the database comes first, so a miss
counts as a load for `lease_seconds`.
"""
