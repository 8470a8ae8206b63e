"""Remembers for which tenant Django has begun to render a page or a template fragment.

Its cache middleware and its `cache` tag call `get`, then the view or the template, and then `set`. By then
the tenant may be another one, or none.
"""

import re
import sys
from contextvars import ContextVar
from typing import Any, Final

from cacheservice.client.keys.tenants import Scope, Tenants
from cacheservice.util.frames import locals_of

_FRAGMENT: Final = "template.cache."
PREFIXES: Final = ("views.decorators.cache.", _FRAGMENT)
"""Those of the keys that this module is for."""

_PAGE: Final = re.compile(
    r"views\.decorators\.cache\.cache_(?:header\.(.*)|page\.(.*)\.[A-Z]+)\.([0-9a-f]{32})"
)
"""Finds the key prefix and the URL's hash, which a page's key shares with that of its list of headers."""
_MAX_PAGES: Final = 16
"""A request has one for each cache middleware or decorator that it passes."""

_pages: Final[ContextVar[tuple[tuple[object, Scope], ...]]] = ContextVar("cacheservice_pages", default=())
"""The pages that were last looked up in this context, the latest first."""


def note_read(tenants: Tenants, key: str, scope: Scope) -> None:
    if page := _page(tenants, key):
        others = [each for each in _pages.get() if each[0] != page]
        _pages.set(((page, scope), *others[: _MAX_PAGES - 1]))
    elif (notes := _notes_of_tag(key)) is not None:
        notes[__name__, key] = scope


def scope_of_read(tenants: Tenants, key: str) -> Scope | None:
    """Returns the scope of the key's read, or one without a tenant; None if the key is no rendering's."""
    if page := _page(tenants, key):
        found = next((scope for each, scope in _pages.get() if each == page), None)
    elif (notes := _notes_of_tag(key)) is not None:
        found = notes.get((__name__, key))
    else:
        return None
    return found or tenants.scope_of(None)


def _page(tenants: Tenants, key: str) -> object:
    found = _PAGE.match(key)
    return found and (found[3], found[1] or found[2] or "", tenants)


def _notes_of_tag(key: str) -> Any:
    """Returns the state of the template whose `cache` tag asks for this key; None if no tag does."""
    tags = sys.modules.get("django.templatetags.cache")
    if tags is None or not key.startswith(_FRAGMENT):
        return None
    variables = locals_of(tags.CacheNode.render)
    return variables["context"].render_context if variables.get("cache_key") == key else None
