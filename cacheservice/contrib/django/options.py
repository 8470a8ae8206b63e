"""Checks the backend's OPTIONS, and says what to write instead of those of the Redis backends."""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import replace
from inspect import signature
from typing import Final

from django.core.exceptions import ImproperlyConfigured

from cacheservice import NearCache, SyncClient

_OWN: Final = (
    "namespace",
    "serializer",
    "tenants",
    "tenant_sessions",
    "wait",
    "follow_transactions",
    "raise_errors",
)
_KNOWN: Final = frozenset([*_OWN, *signature(SyncClient).parameters]) - {"targets"}

_ADVICE: Final = {
    "serializer": "rename it to 'serializer'",
    "pickle_version": "write 'serializer': PickleSerializer(protocol), from cacheservice.contrib.django",
    "compressor": "write 'compress_above' with a number of bytes",
    "ignore_exceptions": "remove it, since True is the default; for False, write 'raise_errors': True",
    "socket_timeout socket_connect_timeout": "write 'timeout', the seconds for the whole call",
    "db": "remove it, and separate applications by KEY_PREFIX",
    "username password credential_provider": "write 'tls' with a client certificate, by which nodes know you",
    "ssl ssl_ca_certs ssl_ca_data ssl_cert_reqs ssl_certfile ssl_keyfile ssl_check_hostname": "write 'tls'",
    "connection_pool_kwargs redis_client_kwargs": "remove it; TLS is set by 'tls', and timeouts by 'timeout'",
    "sentinels sentinel_kwargs master_cache replica_read_only": (
        "remove it, and name any nodes in LOCATION; the client follows failovers"
    ),
    "client_class redis_client_class parser_class connection_factory connection_pool_class pool_class"
    " connection_class close_connection max_connections health_check_interval socket_keepalive"
    " socket_keepalive_options retry retry_on_error retry_on_timeout": (
        "remove it; the client manages its connections and retries"
    ),
    "max_entries cull_frequency": "remove it; the nodes evict by their max_memory",
}
"""By the names, in lower case, of the options that it is for."""

_near_caches: dict[tuple[Hashable, ...], NearCache] = {}
"""Django creates a backend for each thread. They must agree, or each would get a client of its own."""


def check_options(names: Iterable[str]) -> None:
    """Raises ImproperlyConfigured, with advice for each, if any of the options is not the backend's."""
    if lines := [f"\n  {name}: {_advice(name)}" for name in names if name not in _KNOWN]:
        raise ImproperlyConfigured(f"CacheServiceCache does not have these OPTIONS:{''.join(lines)}")


def with_stored_prefixes(option: NearCache, spelling: Hashable, stored: Callable[[str], str]) -> NearCache:
    """Converts prefixes of the site's keys into those of stored keys. `spelling` identifies `stored`."""
    name = spelling, option.max_bytes, option.exact_only, *option.prefixes
    if name not in _near_caches:
        if not all(stored(f"{prefix}x").startswith(stored(prefix)) for prefix in option.prefixes):
            raise ImproperlyConfigured(
                "the prefixes of near_cache need a KEY_FUNCTION that puts the unchanged key last;"
                " or give these keys a cache of their own in CACHES, with NearCache()"
            )
        _near_caches.setdefault(name, replace(option, prefixes=tuple(map(stored, option.prefixes))))
    return _near_caches[name]


def _advice(name: str) -> str:
    found = (advice for names, advice in _ADVICE.items() if name.lower() in names.split())
    return next(found, f"remove it, or write one of {', '.join(sorted(_KNOWN))}")
