"""A Django site with tenants. Its arguments are a node's address and the name of a scenario."""

import asyncio
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import django
import pytest
from django.conf import settings

from cacheservice import SyncClient
from cacheservice.errors import InvalidArgument
from tests.unit.client.tenancy import TENANTS, acting_for, tenant

NODE, OWN_NAME = sys.argv[1], secrets.token_hex(4)
ENGINES = "django.contrib.sessions.backends."


def alias(**options: Any) -> dict[str, Any]:
    return {
        "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
        "LOCATION": NODE,
        "KEY_PREFIX": OWN_NAME,
        "OPTIONS": {"timeout": 30, "tenants": TENANTS, **options},
    }


settings.configure(
    SECRET_KEY="secret",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    CACHES={"default": alias()},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
)
django.setup()

# ruff: disable[E402]
from django.contrib.auth.models import AnonymousUser, Group, User
from django.contrib.sessions.backends.cache import SessionStore
from django.core import checks
from django.core.cache import cache
from django.core.cache.utils import make_template_fragment_key
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.template import engines
from django.template.response import TemplateResponse
from django.test import AsyncClient, Client, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils.functional import SimpleLazyObject
from django.views import View
from django.views.decorators.cache import cache_page

# ruff: enable[E402]

rendered: list[str] = []


def by_header(respond: Callable[[HttpRequest], Any]) -> Callable[[HttpRequest], Any]:
    def middleware(request: HttpRequest) -> Any:
        with acting_for(request.headers["tenant"]):
            return respond(request)

    return middleware


def render_and_switch() -> str:
    rendered.append(tenant.get())
    tenant.set("b")
    return rendered[-1]


def page(_request: HttpRequest) -> HttpResponse:
    return HttpResponse(render_and_switch())


def late_page(request: HttpRequest) -> HttpResponse:
    return TemplateResponse(request, engines["django"].from_string("{{ text }}"), {"text": render_and_switch})


def fragment(_request: HttpRequest) -> HttpResponse:
    template = engines["django"].from_string("{% load cache %}{% cache 600 part %}{{ text }}{% endcache %}")
    return HttpResponse(template.render({"text": render_and_switch}))


urlpatterns = [
    path("page", page),
    path("decorated", cache_page(600)(page)),
    path("late", cache_page(600)(late_page)),
    path("fragment", fragment),
]


def pages() -> None:
    """The view changes the tenant, and the middleware has reset it by the time the outer cache stores."""
    own, caching = f"{__name__}.by_header", "django.middleware.cache."
    whole_site = [f"{caching}UpdateCacheMiddleware", own, f"{caching}FetchFromCacheMiddleware"]

    def over_wsgi(url: str, name: str) -> Any:
        return Client().get(url, headers={"tenant": name})

    def over_asgi(url: str, name: str) -> Any:
        return asyncio.run(AsyncClient().get(url, headers={"tenant": name}))

    for get in over_wsgi, over_asgi:
        for url in "/page", "/decorated", "/late", "/fragment":
            with override_settings(MIDDLEWARE=whole_site if url == "/page" else [own]):
                names = ["a", "", "b"] * 2
                assert [get(url, name).text for name in names] == names, url
                assert rendered == ["a", "", "b", ""], (url, rendered)
                rendered.clear()
        for name in "ab":
            with acting_for(name):
                cache.clear()

    with override_settings(MIDDLEWARE=[own]):
        over_wsgi("/fragment", "a")
        with acting_for("c"):
            cache.set(make_template_fragment_key("part"), "by hand")
        assert [over_wsgi("/fragment", name).text for name in "ac"] == ["a", "by hand"]


class OwnStore(SessionStore):
    cache_key_prefix = "shop.sessions"


@contextmanager
def sessions_in(engine: str, **options: Any) -> Iterator[None]:
    caches = {"default": alias(namespace="others"), "sessions": alias(**options)}
    with override_settings(CACHES=caches, SESSION_CACHE_ALIAS="sessions", SESSION_ENGINE=engine):
        yield


def problems() -> list[str | None]:
    return [each.id for each in checks.run_checks(tags=[checks.Tags.caches])]


def sessions() -> None:
    sys.modules["own_engine"] = own_engine = ModuleType("own_engine")
    vars(own_engine)["SessionStore"] = OwnStore
    for engine in f"{ENGINES}db", f"{ENGINES}signed_cookies", "no.such.engine":
        with sessions_in(engine):
            problems()  # The first run imports the backend.
            assert not problems()
    with sessions_in(f"{ENGINES}cached_db"):
        assert problems() == ["cacheservice.E002"]
    for engine, store in (f"{ENGINES}cache", SessionStore), ("own_engine", OwnStore):
        with sessions_in(engine), acting_for("a"):
            assert problems() == ["cacheservice.E002"]
            with pytest.raises(ImproperlyConfigured, match="tenant_sessions"):
                store().create()
            with pytest.raises(ImproperlyConfigured, match="tenant_sessions"):
                asyncio.run(store().acreate())
        for whose in "own", "shared":
            with sessions_in(engine, tenant_sessions=whose):
                assert not problems()
                use_sessions(store, is_shared=whose == "shared")


def use_sessions(store: type[SessionStore], *, is_shared: bool) -> None:
    def create(name: str) -> Any:
        with acting_for(name):
            (session := store())["user"] = name
            asyncio.run(session.asave())
            return session.session_key

    def user_at(name: str, key: str) -> Any:
        with acting_for(name):
            assert store(key).get("user") == asyncio.run(store(key).aget("user"))
            return store(key).get("user")

    keys = {name: create(name) for name in "abc"}
    assert [user_at(name, keys["a"]) for name in ("a", "b", "")] == ["a", *["a" if is_shared else None] * 2]
    if not is_shared:
        with pytest.raises(InvalidArgument, match="tenant"):
            store(keys["a"]).flush()
    with acting_for("a"):
        vars(store())["_cache"].clear()
    with SyncClient(NODE, timeout=30) as client:
        client.invalidate_tenant("b")
    assert [user_at(*each) for each in keys.items()] == (["a", "b", "c"] if is_shared else [None, None, "c"])


def unreadable_rows() -> None:
    """A transaction's `add` replaces an unreadable entry, but only when it commits."""
    call_command("migrate", verbosity=0)
    tenant.set("a")
    with override_settings(SECRET_KEY="earlier"):
        cache.set("row", User(username="old"))
    for name in "rolled back", "committed":
        with transaction.atomic():
            assert cache.add("row", User.objects.create(username=name))
            assert not cache.add("row", User(username="second"))
            transaction.set_rollback(name == "rolled back")
        assert getattr(cache.get("row"), "username", None) == (name if name == "committed" else None)


def closures() -> None:
    call_command("migrate", verbosity=0)
    ada, bob = (User.objects.create(username=name) for name in ("ada", "bob"))
    runs: list[object] = []

    def loaded(user: User) -> Any:
        lazy = SimpleLazyObject(lambda: user)
        bool(lazy)
        return lazy

    with SyncClient(NODE, timeout=30) as client:

        def is_hit(user: object, key: str) -> bool:
            @client.cached(f"{OWN_NAME}:{key}")
            def orders() -> int:
                runs.append(user)
                return 1

            runs.clear()
            orders()
            return not runs

        again, group = User.objects.only("id").get(pk=ada.pk), Group(pk=ada.pk)
        unloaded = SimpleLazyObject(lambda: User.objects.get(pk=ada.pk))
        others = [bob, loaded(bob), group, unloaded, AnonymousUser()]
        with CaptureQueriesContext(connection) as queries:
            assert [is_hit(each, "a") for each in (ada, *others)] == [False] * 6
            assert is_hit(again, "a")
            assert [is_hit(loaded(each), "b") for each in (ada, bob, again)] == [False, False, True]
            assert is_hit(ada, "b")
            for each in HttpRequest(), View(), User(), unloaded:
                assert [is_hit(each, "c"), is_hit(each, "c")] == [False, False]
            assert [is_hit(settings, "c"), is_hit(settings, "c")] == [False, True]
        assert not queries, queries.captured_queries


if __name__ == "__main__":
    globals()[sys.argv[2]]()
