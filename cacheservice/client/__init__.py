"""The client for Python applications.

`Client` and `SyncClient` share their commands, batching, routing and failover, and differ in how they wait.
commands.py and collections/ check arguments, build requests and decode results. batching/ is the core, which
does no I/O. It sees a *driver* through `Driver` and `Link`: aio/ for an event loop, and sync/driver.py for
the calling thread. Commands are coroutines. With the blocking driver they never suspend, so they need no
event loop.

Collections, locks and subscriptions do not get the client, but its `Host`. host.py declares what they may
ask. `ClientHost` implements it for a `Client`, and `SyncClientHost` implements the collections' share for a
`SyncClient`. Ruff's rule SLF001 keeps other modules from a client's private members.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from cacheservice.client.client import Client
from cacheservice.client.export import Export, Partition, SyncExport
from cacheservice.client.keys.tenants import Tenants
from cacheservice.client.loading.load import recently_changed
from cacheservice.client.locks import Lock
from cacheservice.client.near_cache.option import NearCache, NearCacheStats
from cacheservice.client.scan import Scan, SyncScan
from cacheservice.client.transactions.functions import declare_read_only_functions
from cacheservice.client.values.codecs import Codec, JsonCodec, MsgspecCodec, PickleCodec, ProtobufCodec
from cacheservice.client.values.results import (
    EntryInfo,
    Invalidated,
    Lookup,
    Outcome,
    RateLimitResult,
    SetResult,
    Warmed,
)
from cacheservice.client.values.typed import PydanticCodec
from cacheservice.util.certificates import Tls

if TYPE_CHECKING:
    from cacheservice.client.collections.collection import CollectionWrite, Incremented, MembersWrite, Popped
    from cacheservice.client.collections.hash import Hash
    from cacheservice.client.collections.list import ValueList
    from cacheservice.client.collections.set import UnsortedSet
    from cacheservice.client.collections.sorted_set import SortedSet
    from cacheservice.client.sync.client import SyncClient
    from cacheservice.client.sync.generated import SyncHash, SyncSortedSet, SyncUnsortedSet, SyncValueList
    from cacheservice.client.sync.locks import SyncLock
    from cacheservice.client.sync.topics import SyncSubscription
    from cacheservice.client.topics import Subscription, TopicGap, TopicMessage

__all__ = [
    "Client",
    "Codec",
    "CollectionWrite",
    "EntryInfo",
    "Export",
    "Hash",
    "Incremented",
    "Invalidated",
    "JsonCodec",
    "Lock",
    "Lookup",
    "MembersWrite",
    "MsgspecCodec",
    "NearCache",
    "NearCacheStats",
    "Outcome",
    "Partition",
    "PickleCodec",
    "Popped",
    "ProtobufCodec",
    "PydanticCodec",
    "RateLimitResult",
    "Scan",
    "SetResult",
    "SortedSet",
    "Subscription",
    "SyncClient",
    "SyncExport",
    "SyncHash",
    "SyncLock",
    "SyncScan",
    "SyncSortedSet",
    "SyncSubscription",
    "SyncUnsortedSet",
    "SyncValueList",
    "Tenants",
    "Tls",
    "TopicGap",
    "TopicMessage",
    "UnsortedSet",
    "ValueList",
    "Warmed",
    "declare_read_only_functions",
    "recently_changed",
]

_DEFERRED = {
    "collections.collection": ("CollectionWrite", "Incremented", "MembersWrite", "Popped"),
    "collections.hash": ("Hash",),
    "collections.list": ("ValueList",),
    "collections.set": ("UnsortedSet",),
    "collections.sorted_set": ("SortedSet",),
    "sync.client": ("SyncClient",),
    "sync.generated": ("SyncHash", "SyncSortedSet", "SyncUnsortedSet", "SyncValueList"),
    "sync.locks": ("SyncLock",),
    "sync.topics": ("SyncSubscription",),
    "topics": ("Subscription", "TopicGap", "TopicMessage"),
}
"""The names that a new `Client` does not need, by module. They are imported at their first use."""

if not TYPE_CHECKING:  # A type checker would accept any name.

    def __getattr__(name: str) -> type:
        for module, names in _DEFERRED.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
