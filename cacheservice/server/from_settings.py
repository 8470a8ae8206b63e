"""Converts the settings of a process into the configuration of a node, its store, namespaces and callers."""

import logging
import ssl
from collections.abc import Callable, Sequence

from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.node import NodeConfig
from cacheservice.persistence.config import PersistenceConfig
from cacheservice.server.auth.access import Access
from cacheservice.server.auth.rules import AccessFile
from cacheservice.server.config import Settings
from cacheservice.server.ports.services import FOR_NODES, FOR_OPERATORS, FOR_REGIONS, OPEN_TO_ALL
from cacheservice.server.regions.settings import with_modes
from cacheservice.store import PartitionedStore, Store

_log = logging.getLogger(__name__)

CLIENT_CERTIFICATES = {
    "require": ssl.CERT_REQUIRED,
    "optional": ssl.CERT_OPTIONAL,
    "none": ssl.CERT_NONE,
}
"""The ssl module's verify mode for each value of the setting tls_client_auth."""


def access_of(settings: Settings, own_names: Callable[[], Sequence[str]]) -> Access:
    """Creates the node's access control. `own_names` returns the names in the node's certificate."""
    path = settings.access_file
    file = None if path is None else AccessFile(path, own_names, settings.node_id)
    return Access(
        file,
        open_to_all=OPEN_TO_ALL,
        for_nodes=FOR_NODES,
        for_operators=FOR_OPERATORS,
        for_regions=FOR_REGIONS,
    )


def node_config(settings: Settings) -> NodeConfig:
    return NodeConfig(
        settings.node_id,
        settings.min_members,
        replication_timeout_ms=round(settings.replication_timeout_seconds * 1_000),
        forward_timeout_ms=round(settings.forward_timeout_seconds * 1_000),
        handoff_bytes_per_second=settings.handoff_rate,
        max_awaited_keys=settings.max_in_flight // 2,
        buffer_bytes=settings.buffer_bytes,
    )


def persistence_config(settings: Settings) -> PersistenceConfig:
    by_name = {name: settings.namespace(name) for name in settings.namespaces}
    namespaces = sorted(
        (name, settings.shares.get(name, 0), namespace.policy, namespace.compression)
        for name, namespace in by_name.items()
        if name in settings.shares or namespace.compression != settings.compression
    )
    return PersistenceConfig(
        cluster_id=settings.cluster_id,
        node_id=settings.node_id,
        data_dir=settings.data_dir,
        snapshot_seconds=settings.snapshot_seconds,
        snapshots_kept=settings.snapshots_kept,
        snapshot_share=settings.snapshot_share,
        skip_unusable_files=settings.skip_unusable_files,
        restore_after_crash=settings.restore_after_crash,
        restore_timeout_seconds=settings.restore_timeout_seconds,
        restore_wait_seconds=settings.restore_wait_seconds,
        max_memory=int(settings.max_memory),
        max_value_bytes=int(settings.max_value_bytes),
        memory_layout=repr((int(settings.max_memory), settings.policy, settings.compression, namespaces)),
    )


def store_of(settings: Settings) -> Store | PartitionedStore:
    by_namespace = {
        name: _store(int(settings.max_memory * share), settings.namespace(name).policy)
        for name, share in settings.shares.items()
    }
    shared = settings.max_memory - sum(store.max_bytes for store in by_namespace.values())
    default = _store(shared, settings.namespace().policy)
    return PartitionedStore(default, by_namespace) if by_namespace else default


def _store(max_bytes: int, policy: str) -> Store:
    """Creates a store. One with noeviction still needs an order, LRU, to hand off and restore its entries."""
    return Store(max_bytes, "lru" if policy == "noeviction" else policy)


def namespaces_of(settings: Settings) -> Namespaces:
    default, by_name = _policy(settings, ""), {name: _policy(settings, name) for name in settings.namespaces}
    return with_modes(Namespaces(default, by_name), settings)


def log_strict_requirements(settings: Settings) -> None:
    """Tells the operator what the strict namespaces need, if there are any."""
    names = ", ".join(name or "all namespaces by default" for name in settings.strict_namespaces)
    if not names:
        return
    _log.info(
        "strict consistency (%s) needs nodes in three failure domains, and serves only with a majority", names
    )
    if settings.data_dir is None:
        _log.warning("strict consistency (%s) needs a data_dir to survive the loss of a majority", names)


def _policy(node: Settings, namespace: str) -> NamespacePolicy:
    settings = node.namespace(namespace)
    is_strict = settings.consistency == "strict"
    journal = "write" if is_strict and node.data_dir else settings.journal
    return NamespacePolicy(
        default_ttl_ms=_milliseconds(settings.default_ttl_seconds),
        loaded_ttl_ms=_milliseconds(node.loaded_ttl_seconds(namespace)),
        max_ttl_ms=_milliseconds(settings.max_ttl_seconds),
        ttl_jitter=settings.ttl_jitter,
        stale_ms=_milliseconds(settings.stale_seconds),
        stale_if_error_ms=_milliseconds(settings.stale_if_error_seconds),
        absent_ttl_ms=_milliseconds(settings.absent_ttl_seconds),
        early_refresh=settings.early_refresh,
        load_wait_ms=_milliseconds(settings.redis_load_wait_seconds),
        settle_ms=_milliseconds(settings.settle_seconds),
        lease_ms=round(settings.lease_seconds * 1_000),
        retry_ms=round(settings.retry_seconds * 1_000),
        slow_failure_ms=round(settings.slow_failure_seconds * 1_000),
        origin=settings.origin,
        max_concurrent_loads=settings.max_concurrent_loads,
        max_loads_per_second=settings.max_loads_per_second,
        verify=settings.verify,
        verify_grace_ms=_milliseconds(max(settings.verify_grace_seconds, settings.settle_seconds)),
        verify_loads_per_second=settings.verify_loads_per_second,
        journal=JournalMode[journal.upper()],
        is_compressed=settings.compression == "dictionary",
        is_strict=is_strict,
        is_noeviction=settings.policy == "noeviction",
        near_cache=settings.near_cache and not is_strict,
    )


def _milliseconds(seconds: float) -> int:
    """Converts seconds to milliseconds. Never rounds a positive duration to 0, which means "disabled"."""
    return max(1, round(seconds * 1_000)) if seconds else 0
