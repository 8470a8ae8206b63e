"""The mode of a namespace, and all that it changes in the namespace's policy."""

from dataclasses import replace
from enum import IntEnum

from cacheservice.key_filters import prefix_of
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.tombstones.tombstones import OPT_IN_KINDS, RangeKind


class RegionMode(IntEnum):
    """What a write or deletion does in the other regions."""

    LOCAL = 0
    INVALIDATE = 1
    """It removes the key there."""
    COPY = 2
    """It is repeated there, and so is a load."""


def with_mode(policy: NamespacePolicy, mode: RegionMode, nx_is_fill: bool = False) -> NamespacePolicy:
    """Gives a local policy its mode. With `nx_is_fill`, SET NX only fills the cache and takes no locks."""
    if mode is RegionMode.LOCAL:
        return policy
    is_copied, local = mode is RegionMode.COPY, 'in a namespace with regions = "local"'
    return replace(
        policy,
        observer_setting=mode,
        # Another region may replace or remove a key, which would undo increments and release locks.
        counter_refusal=f"{local} for a counter, rate limit or lock",
        nx_refusal="" if nx_is_fill else f"{local} for SET NX, or redis_nx_is_fill if it is no lock",
        # After a gap, copies are compared with the other region's, and only the rest is dropped.
        opted_in=OPT_IN_KINDS - {RangeKind.UNCOPIED} if is_copied else OPT_IN_KINDS,
        # The sender may take the value from the change itself.
        needs_whole_changes=is_copied,
        # Other regions do not repeat the changes since a backup, and would pull its old entries.
        restores_backups=False,
    )


def mode_of(namespaces: Namespaces, key: str) -> RegionMode:
    mode: RegionMode | None = namespaces.of(key).observer_setting
    return RegionMode.LOCAL if mode is None else mode


def modes_in(namespaces: Namespaces, pattern: str = "") -> set[RegionMode]:
    """Returns the modes other than LOCAL of all keys that may begin with the pattern's prefix."""
    prefix = prefix_of(pattern)
    named = [f"{name}:" for name in namespaces.by_name if name.startswith(prefix)]
    return {mode_of(namespaces, key) for key in (prefix, *named)} - {RegionMode.LOCAL}
