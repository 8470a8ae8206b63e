"""Counts the queries of an ordinary application, with cacheservice and with its usual Redis cache.

    python -m tests.e2e.contrib.transactions.shops django|fastapi NODE REDIS_URL DATABASE_URL

Each request reads its user, and then a product's price through the cache. Only the price's queries count.
"""
