"""Recognizes the keys of Django's sessions, and checks the option that says whose they are."""

import re
import sys
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

UNDECIDED: Final = "has tenants and holds sessions, but does not say whose they are"
ADVICE: Final = (
    "Add 'tenant_sessions' to its OPTIONS: 'own' if a session is valid only at the tenant that has created"
    " it, or 'shared' if it is valid at all tenants, as when the site finds the tenant in the session."
)

_PREFIX: Final = "django.contrib.sessions."
_ID_LENGTH: Final = 32
_ID: Final = re.compile(f"[a-z0-9]{{{_ID_LENGTH},}}")


def check_option(value: object, *, has_tenants: bool) -> None:
    if value not in (None, "own", "shared"):
        raise ImproperlyConfigured(f"the option tenant_sessions must be 'own' or 'shared', not {value!r}")
    if value == "own" and not has_tenants:
        raise ImproperlyConfigured("'tenant_sessions': 'own' needs the option 'tenants' in the same OPTIONS")


def is_session(key: str) -> bool:
    """Also knows the `cache_key_prefix` of a subclass, whose module is imported if it has made the key."""
    if key.startswith(_PREFIX):
        return True
    if len(key) <= _ID_LENGTH or not (_ID.fullmatch(key, len(key) - _ID_LENGTH) and settings.configured):
        return False
    store = getattr(sys.modules.get(settings.SESSION_ENGINE), "SessionStore", None)
    prefix: Any = getattr(store, "cache_key_prefix", "")
    return (
        isinstance(prefix, str)
        and prefix != ""
        and key.startswith(prefix)
        and bool(_ID.fullmatch(key, len(prefix)))
    )
