"""Says what emptying the cache removes: all keys but those of journaled, strict and noeviction namespaces."""

from typing import NamedTuple

from cacheservice.errors import FailedPrecondition
from cacheservice.key_filters import sparing
from cacheservice.keys import is_in_database_0
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.tombstones import RangeKind


class Emptying(NamedTuple):
    """The invalidation that empties the cache."""

    kind: RangeKind
    pattern: str
    spared: list[str]
    """The names of the namespaces; "" stands for all without settings of their own."""


def emptying(namespaces: Namespaces, *, only_database_0: bool, settings_differ: bool) -> Emptying:
    """Raises FailedPrecondition if all namespaces are spared.

    `settings_differ` says that another node may retain namespaces that this one does not.
    """
    policies = {
        name: policy
        for name, policy in {"": namespaces.default, **namespaces.by_name}.items()
        if not only_database_0 or is_in_database_0(f"{name}:")
    }
    spared = sorted([name for name, policy in policies.items() if policy.is_retained])
    if len(spared) == len(policies):
        where = " of database 0" if only_database_0 else ""
        remedy = "FLUSHALL removes all databases" if only_database_0 else "--all-namespaces removes them"
        raise FailedPrecondition(
            f"nothing was removed: all namespaces{where} are journaled, strict or noeviction. "
            f"Invalidate the prefix of one; {remedy}"
        )
    if spared or settings_differ:
        return Emptying(RangeKind.PREFIX, _sparing(namespaces, only_database_0), spared)
    # Nodes and regions of any version understand these.
    return Emptying(RangeKind.DATABASE_0 if only_database_0 else RangeKind.PREFIX, "", spared)


def cached_keys(namespaces: Namespaces) -> str:
    """Returns the pattern for the keys of the namespaces that can be loaded again, if there are any."""
    retains_any = any(each.is_retained for each in (namespaces.default, *namespaces.by_name.values()))
    return _sparing(namespaces, False) if retains_any else ""


def _sparing(namespaces: Namespaces, only_database_0: bool) -> str:
    """Lists the namespaces, so that they also stay on a node whose settings differ, or change later."""
    by_default = namespaces.default.is_retained
    exceptions = [name for name, each in namespaces.by_name.items() if each.is_retained != by_default]
    pattern = sparing(by_default=by_default, exceptions=exceptions, only_database_0=only_database_0)
    # Other regions take no longer one. Each node's own settings then decide.
    return pattern if len(pattern.encode()) <= MAX_KEY_BYTES else sparing(only_database_0=only_database_0)
