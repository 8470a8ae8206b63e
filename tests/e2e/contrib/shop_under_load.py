"""Two tenants read and change prices in concurrent requests, of which some roll back. Counts wrong reads.

    python shop_under_load.py django|own-session|callers-session NODE POSTGRES_URL REQUESTS

Each tenant has a schema, which its requests choose for their connection. A committed price only grows, and
one that is going to be rolled back is negative.
"""

# mypy: ignore-errors

import json
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random
from threading import Lock
from types import ModuleType
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg2

KIND, NODE, URL, REQUESTS = *sys.argv[1:4], int(sys.argv[4])
TENANTS, ITEMS, THREADS = ("ada", "bob"), 3, 8
RUN = f"shop{uuid4().hex}"
SELECT = "SELECT tenant, price FROM prices WHERE item = {item}"
UPDATE = "UPDATE prices SET price = {sign} * (price + 1) WHERE item = {item} RETURNING tenant, price"
queries = []


def django_site():
    import django
    from django.conf import settings
    from django.core.cache import cache
    from django.db import connection, transaction
    from django.http import JsonResponse
    from django.test import Client
    from django.urls import path

    def sql(statement):
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone() if cursor.description else None

    def view(request, action, item):
        tenant = request.headers["tenant"]
        key = f"{tenant}:{item}"
        sql(f"SET LOCAL search_path = {tenant}")
        if action != "read":
            row = sql(UPDATE.format(item=item, sign=-1 if "fail" in action else 1))
            cache.set(key, row) if "put" in action else cache.delete(key)
        found = cache.get_or_set(key, lambda: queries.append(key) or sql(SELECT.format(item=item)))
        transaction.set_rollback("fail" in action)
        return JsonResponse({"found": found, "written": None if action == "read" else row[1]})

    urls = sys.modules["urls"] = ModuleType("urls")
    urls.urlpatterns = [path("<action>/<int:item>", view)]
    database = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": urlsplit(URL).port}
    backend = {"LOCATION": NODE, "KEY_PREFIX": RUN, "OPTIONS": {"timeout": 10, "raise_errors": True}}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF="urls",
        DATABASES={
            "default": {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, **database}
        },
        CACHES={"default": {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", **backend}},
    )
    django.setup()
    return Client


def fastapi_site():
    from fastapi import FastAPI, Header
    from fastapi.testclient import TestClient
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import sessionmaker

    from cacheservice import SyncClient
    from cacheservice.contrib.sqlalchemy import SessionCache

    app, cache = FastAPI(), SyncClient(NODE, timeout=10)
    sessions = sessionmaker(create_engine(URL.replace("postgres:", "postgresql+psycopg2:"), pool_size=20))
    transactions = SessionCache(cache)

    def query(session, tenant: str, item: int) -> tuple[str, int]:
        queries.append(item)
        session.execute(text(f"SET LOCAL search_path = {tenant}"))
        return tuple(session.execute(text(SELECT.format(item=item))).one())

    @cache.cached(RUN + ":{tenant}:{item}", ttl=600, ignore=["_session"])
    def in_own_session(_session, tenant: str, item: int) -> tuple[str, int]:
        with sessions() as session:
            return query(session, tenant, item)

    price = in_own_session if KIND == "own-session" else transactions.cached(RUN + ":{tenant}:{item}")(query)

    @app.get("/{action}/{item}")
    def route(action: str, item: int, tenant: str = Header()):
        with sessions() as session:
            session.execute(text(f"SET LOCAL search_path = {tenant}"))
            written = None
            if action != "read":
                update = UPDATE.format(item=item, sign=-1 if "fail" in action else 1)
                written = session.execute(text(update)).one()[1]
                transactions.invalidate(session, f"{RUN}:{tenant}:{item}")
            found = price(session, tenant, item)
            session.rollback() if "fail" in action else session.commit()
        return {"found": found, "written": written}

    return lambda: TestClient(app)


def main():
    with closing(psycopg2.connect(URL)) as connection, connection, connection.cursor() as cursor:
        for tenant in TENANTS:
            cursor.execute(
                f"DROP SCHEMA IF EXISTS {tenant} CASCADE; CREATE SCHEMA {tenant};"
                f" CREATE TABLE {tenant}.prices AS"
                f" SELECT '{tenant}' AS tenant, item, 1 AS price FROM generate_series(0, {ITEMS}) AS item"
            )
    new_browser = django_site() if KIND == "django" else fastapi_site()
    committed, counts, lock = Counter(), Counter(reads=0, wrong=0), Lock()

    def browse(seed):
        random, browser = Random(seed), new_browser()
        if KIND != "django":
            browsers.enter_context(browser)  # Otherwise each request starts an event loop.
        for _ in range(REQUESTS // THREADS):
            tenant, item = random.choice(TENANTS), random.randrange(ITEMS)
            [action] = random.choices(["read", "delete", "put", "delete-fail", "put-fail"], [16, 1, 1, 1, 1])
            oldest = committed[tenant, item]
            response = browser.get(f"/{action}/{item}", headers={"tenant": tenant}).json()
            (owner, price), written = response["found"], response["written"]
            faults = {
                "another tenant's": owner != tenant,
                "uncommitted": price < 0 and price != written,
                "outdated": 0 < price < oldest,
                "without its own change": written not in (None, price) and KIND != "own-session",
            }
            with lock:
                counts.update(reads=1, wrong=any(faults.values()))
                counts.update(filter(faults.get, faults))
                committed[tenant, item] = max(committed[tenant, item], written or 0)

    with ExitStack() as browsers, ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(browse, range(THREADS)))
    print(json.dumps({**counts, "queries": len(queries)}))


if __name__ == "__main__":
    main()
