"""Which tenant a call is for, and how its keys and tags are stored.

`Scope` spells the names, and nodes read them with `keys.tenant_of`. Other languages follow
clients/conformance/PROTOCOL.md and vectors/tenants.json.
"""

import logging
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

from cacheservice.client.keys.spelling import shorten, spell
from cacheservice.client.values.arguments import checked_text, checked_texts
from cacheservice.client.values.keys import checked_key
from cacheservice.errors import InvalidArgument, format_key
from cacheservice.key_filters import of_tenant
from cacheservice.keys import TENANT_MARK
from cacheservice.limits import MAX_TAG_BYTES
from cacheservice.util.patterns import prefix_warning

_log = logging.getLogger(__name__)

MARK: Final = TENANT_MARK
"""Precedes the name of the tenant in a stored key or tag."""
MAX_TENANT_BYTES: Final = 128


@dataclass(frozen=True, slots=True)
class Tenants:
    """Says where the current tenant comes from, and which entries all tenants share.

        tenant: ContextVar[str] = ContextVar("tenant")
        cache = Client("cache:7700").with_tenants(Tenants(tenant, shared=["plan:"]))

    `current` is a context variable, or a function that each call runs in its caller's task or thread. A
    tenant is a str of up to 128 bytes, an int, a UUID or an enum. None and "" mean that there is none.

    Keys and tags that begin with one of `shared` belong to no tenant. See docs/guides/tenants.md.
    """

    current: ContextVar[Any] | Callable[[], Any] | None = None
    shared: Iterable[str] = ()

    def __post_init__(self) -> None:
        if not (self.current is None or isinstance(self.current, ContextVar) or callable(self.current)):
            raise TypeError(f"current must be a ContextVar or a function, not {type(self.current).__name__}")
        object.__setattr__(self, "shared", checked_texts("shared", self.shared, "prefix"))
        for prefix in self.shared:
            if not prefix or "@" in prefix:  # It could cover the stored keys of tenants.
                raise ValueError(
                    f"each of shared must be a prefix without '@', such as 'plan:', not {prefix!r}"
                )
            if warning := prefix_warning(prefix):
                _log.warning("Tenants: %s", warning)

    def scope(self) -> Scope:
        """Returns the scope of the current tenant."""
        current = self.current
        if isinstance(current, ContextVar):
            try:
                return self.scope_of(current.get())
            except LookupError:
                return self.scope_of(None)
        return self.scope_of(None if current is None else current())

    def scope_of(self, tenant: object) -> Scope:
        return Scope(tenant, tuple(self.shared))


class Scope:
    """Translates the keys and tags of one tenant's calls, or of those without a tenant.

    A name that is not shared raises InvalidArgument without a tenant. An empty one stays empty, so that it is
    refused as it is without tenants.
    """

    __slots__ = ("mark", "shared", "tenant")

    def __init__(self, tenant: object, shared: tuple[str, ...] = ()) -> None:
        if isinstance(tenant, bool) or not isinstance(tenant, str | int | UUID | Enum | None):
            raise TypeError(f"a tenant must be a str, an int, a UUID or an enum, not {type(tenant).__name__}")
        self.tenant, self.shared = tenant, shared
        self.mark = "" if tenant is None else _mark_of(spell(tenant))

    def scope(self) -> Scope:
        """Lets a scope stand in for `Tenants` whose tenant never changes."""
        return self

    def has(self, key: str) -> bool:
        """Whether the key can have an entry. If not, a read misses and a load runs uncached."""
        return bool(self.mark) or checked_key(key).startswith(self.shared)

    def key(self, key: str) -> str:
        if not (isinstance(key, str) and key):
            return key
        return unmarked(key) if key.startswith(self.shared) else self.own(key)

    def own(self, key: str) -> str:
        """Like `key`, for an adapter that has found the key not to be shared."""
        mark = self._required(key)
        namespace, colon, rest = key.partition(":")
        return f"{namespace}:{mark}:{rest}" if colon else key + mark

    def owns(self, stored: str) -> bool:
        return self.own(caller_key(stored)) == stored

    def tag(self, tag: str) -> str:
        if not checked_text("tag", tag):
            return tag
        if tag.startswith(self.shared):
            if MARK in tag:
                raise InvalidArgument.of("tag", f"without {MARK!r} if it is shared", format_key(tag))
            return tag
        tag += self._required(tag)
        return tag if len(tag.encode()) <= MAX_TAG_BYTES else shorten(tag, MAX_TAG_BYTES)

    def tags(self, tags: Iterable[str], *keys: str) -> tuple[str, ...]:
        """Returns the stored tags of the entries with these keys."""
        checked = checked_texts("tags", tags, "tag")
        for tag in checked:
            # Only the tenant that happened to write the entry could invalidate it.
            if not tag.startswith(self.shared) and any(checked_key(k).startswith(self.shared) for k in keys):
                raise InvalidArgument.of("tags", "shared if their entry is", format_key(tag))
        return tuple(map(self.tag, checked))

    def pattern(self, prefix: str) -> str:
        """Returns what to invalidate for the keys that begin with the prefix."""
        if not checked_text("prefix", prefix) or ":" in prefix or prefix.startswith(self.shared):
            return self.key(prefix)
        return of_tenant(prefix, self._required(prefix))

    def everything(self) -> str:
        """Returns what to invalidate for all of the tenant's keys."""
        if not self.mark:
            raise InvalidArgument.of("tenant", "the name of one", repr(self.tenant))
        return of_tenant("", self.mark)

    def _required(self, name: str) -> str:
        if not self.mark:
            raise InvalidArgument.of("tenant", f"set, since {format_key(name)} is not shared", "none")
        return self.mark


@lru_cache(4_096)
def _mark_of(name: str) -> str:
    data = checked_text("tenant", name).encode()
    if len(data) > MAX_TENANT_BYTES:
        raise InvalidArgument.of("tenant", f"at most {MAX_TENANT_BYTES} bytes", f"{len(data)} bytes")
    return MARK + quote(data, safe="") if data else ""


def caller_key(stored: str) -> str:
    """Returns a stored key as its caller has named it."""
    namespace, colon, rest = stored.partition(":")
    if colon:
        return f"{namespace}:{rest.partition(':')[2]}" if rest.startswith(MARK) else stored
    return stored.rpartition(MARK)[0] if MARK in stored else stored


def caller_tag(stored: str) -> str:
    """Returns a stored tag as its caller has named it, unless it was shortened."""
    return stored.rpartition(MARK)[0] if MARK in stored and "#" not in stored.rpartition(MARK)[2] else stored


def unmarked(key: str) -> str:
    """Returns the key of a shared entry or a lock. Raises InvalidArgument if it could be a tenant's."""
    if MARK in key and caller_key(key) != key:
        raise InvalidArgument.of("key", f"without a tenant's mark {MARK!r} if it is shared", format_key(key))
    return key


def has_prefix(stored: str, prefixes: tuple[str, ...]) -> bool:
    """Whether a key begins with one of the prefixes, as it is stored or as its caller has named it."""
    return stored.startswith(prefixes) or (MARK in stored and caller_key(stored).startswith(prefixes))
