"""Checks the Django guide's statements on sessions, django-cachalot and django-ratelimit, with a hung node.

The site runs in a process of its own, because Django's settings and django-cachalot's patches are global.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import django
import pytest
from django.conf import settings
from django.core.cache import cache
from django.core.checks import run_checks
from django.core.management import call_command
from django.db import transaction
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import path

from cacheservice.errors import CacheServiceError
from cacheservice.testing import NodeProcess, wait_until

urlpatterns: list[Any] = []


@pytest.mark.soak
@pytest.mark.parametrize("errors", ["logged", "raised"])
def test_a_site_during_an_outage(tmp_path: Path, errors: str) -> None:
    subprocess.run([sys.executable, __file__, tmp_path, errors], check=True)


def session_view(request: Any) -> HttpResponse:
    if request.method == "POST":
        request.session["user"] = "ada"
    elif request.method == "DELETE":
        request.session.flush()
    return HttpResponse(request.session.get("user", "anonymous"))


def browser(engine: str) -> Client:
    """Returns a test client that has logged in with the session engine."""
    client = Client(raise_request_exception=False)
    with override_settings(SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}"):
        assert client.post("/session").content == b"ada"
    return client


@contextmanager
def outage(node: NodeProcess) -> Iterator[None]:
    def is_back() -> bool:
        with suppress(CacheServiceError):
            return bool(cache.get("probe"))
        return False

    cache.set("probe", True)
    node.pause()
    yield
    node.resume()
    wait_until(is_back, "the cache is back")


def check_sessions(node: NodeProcess, raises: bool) -> None:
    in_cache, in_database = browser("cache"), browser("cached_db")
    cookie = in_database.cookies["sessionid"].value
    with outage(node):
        assert in_cache.get("/session").content == b"anonymous"
        assert in_cache.post("/session").status_code == 500
        if raises:
            assert in_database.get("/session").status_code == 500
        else:
            assert in_database.get("/session").content == b"ada"
            browser("cached_db")
            assert in_database.delete("/session").content == b"anonymous"
    in_database.cookies["sessionid"] = cookie
    assert in_database.get("/session").content == (b"ada" if raises else b"anonymous")


def check_ratelimit(node: NodeProcess, raises: bool) -> None:
    client = Client(raise_request_exception=False)
    assert [client.get("/limited").status_code for _ in range(3)] == [200, 200, 403]
    with outage(node):
        assert client.get("/limited", REMOTE_ADDR="192.0.2.1").status_code == (500 if raises else 403)
        with override_settings(RATELIMIT_FAIL_OPEN=True):
            assert client.get("/limited").status_code == (500 if raises else 200)


def check_cachalot(node: NodeProcess, raises: bool) -> None:
    from django.contrib.contenttypes.models import ContentType

    rows = ContentType.objects.filter(app_label="shop")
    assert rows.count() == 0
    rows.create(app_label="shop", model="a")
    assert rows.count() == 1
    with outage(node):
        with suppress(CacheServiceError), transaction.atomic():
            rows.create(app_label="shop", model="b")
        if raises:
            with pytest.raises(CacheServiceError):
                rows.count()
        else:
            assert rows.count() == 2
    assert rows.count() == (1 if raises else 2), "only a hidden failure is made up for"
    call_command("invalidate_cachalot")
    assert rows.count() == 2


def run_site(node: NodeProcess, raises: bool) -> None:
    from django_ratelimit.decorators import ratelimit

    backend = {
        "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
        "LOCATION": node.address,
        "OPTIONS": {"raise_errors": raises},
    }
    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        CACHES={"default": backend},
        CACHALOT_UNCACHABLE_TABLES=["django_migrations", "django_session"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=[
            "django.contrib.contenttypes",
            "django.contrib.sessions",
            "cachalot",
            "django_ratelimit",
        ],
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        SILENCED_SYSTEM_CHECKS=["cachalot.W001", "django_ratelimit.W001"],
    )
    django.setup()
    limited = ratelimit(key="ip", rate="2/365d")(session_view)
    urlpatterns.extend([path("session", session_view), path("limited", limited)])
    assert {message.id for message in run_checks()} == set(settings.SILENCED_SYSTEM_CHECKS)
    call_command("migrate", verbosity=0)
    for check in (check_sessions, check_ratelimit, check_cachalot):
        check(node, raises)


if __name__ == "__main__":
    process = NodeProcess(Path(sys.argv[1]), "n1")
    try:
        run_site(process, sys.argv[2] == "raised")
    finally:
        process.kill()
