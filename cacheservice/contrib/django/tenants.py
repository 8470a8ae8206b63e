"""Decides to which tenant each of a Django site's keys belongs."""

from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from cacheservice.client.keys.tenants import Scope, Tenants
from cacheservice.client.values.arguments import check_option
from cacheservice.contrib.django import renderings
from cacheservice.contrib.django import sessions as django_sessions


class SiteTenants:
    """Each method returns the scope of one of the site's keys, or None if all tenants share the key."""

    def __init__(self, tenants: Tenants, sessions: str | None) -> None:
        self._tenants, self._sessions = tenants, sessions
        self._shared = tuple(tenants.shared)

    @classmethod
    def of(cls, option: Any, sessions: Any) -> SiteTenants | None:
        """Takes the options `tenants` and `tenant_sessions`."""
        tenants = import_string(option) if isinstance(option, str) else option
        check_option("tenants", tenants, Tenants)
        django_sessions.check_option(sessions, has_tenants=tenants is not None)
        return None if tenants is None else cls(tenants, sessions)

    def scope(self, key: object) -> Scope | None:
        return None if self._is_shared(str(key)) else self._tenants.scope()

    def scope_to_read(self, key: object) -> Scope | None:
        if self._is_shared(text := str(key)):
            return None
        scope = self._tenants.scope()
        if text.startswith(renderings.PREFIXES):
            renderings.note_read(self._tenants, text, scope)
        return scope

    def scope_of_rendering(self, key: object) -> Scope | None:
        """Returns the scope in which Django has read a page or fragment; None for any other key."""
        text = str(key)
        if not text.startswith(renderings.PREFIXES) or self._is_shared(text):
            return None
        return renderings.scope_of_read(self._tenants, text)

    def _is_shared(self, key: str) -> bool:
        if not django_sessions.is_session(key):
            return key.startswith(self._shared)
        if self._sessions is None:
            raise ImproperlyConfigured(f"This cache {django_sessions.UNDECIDED}. {django_sessions.ADVICE}")
        return self._sessions == "shared"
