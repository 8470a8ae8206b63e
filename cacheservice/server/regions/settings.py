"""Converts the settings of regions."""

import logging

from cacheservice.keys import FOLLOWER_NAMESPACE
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.regions.messages import RegionsConfig
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.server.config import Settings

_log = logging.getLogger(__name__)


def regions_config(settings: Settings) -> RegionsConfig:
    copies = max(2, settings.replication_factor)
    queue_bytes = int(settings.region_queue_bytes / (copies + 0.5))
    return RegionsConfig(
        settings.region,
        tuple(sorted(settings.regions)),
        queue_bytes,
        int(settings.region_warm_bytes_per_second),
        lingering_bytes=queue_bytes // 2,
        backup_bytes=queue_bytes * (copies - 1),
    )


def with_modes(local: Namespaces, settings: Settings) -> Namespaces:
    """Gives each namespace its mode. That of the followers' positions inherits none."""

    def adapted(name: str, policy: NamespacePolicy) -> NamespacePolicy:
        own = settings.namespace(name)
        return with_mode(policy, RegionMode[own.regions.upper()], own.redis_nx_is_fill)

    by_name = {name: adapted(name, policy) for name, policy in local.by_name.items()}
    if settings.regions_default != "local":
        unlisted = NamespacePolicy(is_noeviction=not local.default.evicts)
        by_name[FOLLOWER_NAMESPACE] = local.by_name.get(FOLLOWER_NAMESPACE, unlisted)
    return Namespaces(adapted("", local.default), by_name)


def log_inherited_regions(settings: Settings) -> None:
    """Warns if a namespace that asks for durability inherits a setting that exports its keys."""
    for name, own in settings.namespaces.items():
        is_inherited = "regions" not in own.model_fields_set and settings.regions_default != "local"
        if is_inherited and own.journal != "none":
            _log.warning(
                "the journaled namespace %s inherits regions = %r; set it there, to 'local' for none",
                *(name, settings.regions_default),
            )
