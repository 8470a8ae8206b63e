"""The system checks of Django's cache backend."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.checks.registry import CheckRegistry
from django.utils.module_loading import import_string

from cacheservice.contrib.django.sessions import ADVICE, UNDECIDED
from cacheservice.util.address import split_list
from cacheservice.util.frames import locals_of


def _check_sessions(backend: type, **_: Any) -> list[checks.CheckMessage]:
    return [*_check_clearing(backend), *_check_tenants(backend)]


def _check_tenants(backend: type) -> list[checks.CheckMessage]:
    own = settings.SESSION_CACHE_ALIAS
    options = settings.CACHES[own].get("OPTIONS", {}) if _is_ours(settings.CACHES.get(own), backend) else {}
    is_undecided = options.get("tenants") is not None and options.get("tenant_sessions") is None
    if not (is_undecided and _has_engine("cache", "cached_db")):
        return []
    text = f"CACHES[{own!r}] {UNDECIDED}, so one tenant's cookie could log in at another."
    return [checks.Error(text, hint=ADVICE, id="cacheservice.E002")]


def _has_engine(*names: str) -> bool:
    """Whether SESSION_ENGINE is one of these engines of Django, or derived from one."""
    try:
        store = import_string(f"{settings.SESSION_ENGINE}.SessionStore")
    except ImportError:  # Then the site has no sessions.
        return False
    modules = {f"django.contrib.sessions.backends.{name}" for name in names}
    return any(base.__module__ in modules for base in getattr(store, "__mro__", ()))


def _is_ours(alias: Mapping[str, Any] | None, backend: type) -> bool:
    used = None if alias is None else import_string(alias["BACKEND"])
    return isinstance(used, type) and issubclass(used, backend)


def _check_clearing(backend: type) -> list[checks.CheckMessage]:
    """Reports the aliases whose `clear()` would end all sessions. With Redis, each has its own database."""
    own = settings.SESSION_CACHE_ALIAS
    scopes = _scopes(settings.CACHES.get(own), backend)
    others = [
        alias for alias, each in settings.CACHES.items() if alias != own and scopes & _scopes(each, backend)
    ]
    if not (others and _has_engine("cache")):
        return []
    return [
        checks.Error(
            f"caches[{alias!r}].clear() would end all sessions, because it shares its keys with {own!r}.",
            hint=f"Give CACHES[{alias!r}] a KEY_PREFIX of its own. Keep that of {own!r}, or sessions end.",
            id="cacheservice.E001",
        )
        for alias in others
    ]


def _scopes(alias: Mapping[str, Any] | None, backend: type) -> set[tuple[str, str, str]]:
    """Returns what an alias clears at each of its addresses; nothing for other backends."""
    if alias is None or not _is_ours(alias, backend):
        return set()
    namespace, prefix = alias.get("OPTIONS", {}).get("namespace", "django"), alias.get("KEY_PREFIX", "")
    location = alias.get("LOCATION", "")
    addresses = split_list(location.replace(";", ",")) if isinstance(location, str) else location
    return {(address, namespace, prefix) for address in addresses}


def register(backend: type) -> None:
    """Registers the checks, also with a run that has begun.

    A backend is no app, so Django usually first imports it in one of its own checks of the caches.
    """
    check = checks.register(partial(_check_sessions, backend), checks.Tags.caches)
    if isinstance(running := locals_of(CheckRegistry.run_checks).get("checks"), list):
        running.append(check)
