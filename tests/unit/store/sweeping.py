"""Invalidates the entries of a bare store, and yields the keys and tags that each step has removed."""

from collections.abc import Iterator

from cacheservice.store import PartitionedStore, Store, source_version_of, tags_of

RemovedEntry = tuple[str, tuple[str, ...]]
Steps = Iterator[list[RemovedEntry]]


def invalidate_tag(store: Store | PartitionedStore, tags: list[str], version: int) -> Steps:
    return _steps(store, store.sweep_tags(tags), version)


def invalidate_prefix(store: Store | PartitionedStore, prefixes: list[str], version: int) -> Steps:
    return _steps(store, store.sweep_prefixes(prefixes), version)


def _steps(store: Store | PartitionedStore, sweep: Iterator[None], version: int) -> Steps:
    """Hides nothing between the steps."""
    removed: list[RemovedEntry] = []
    while True:
        before = {part: (part.is_invalid, part.on_invalid) for part in store.parts.values()}
        for part in before:
            part.is_invalid = lambda _, packed: source_version_of(packed) <= version
            part.on_invalid = lambda key, packed: removed.append((key, tags_of(packed)))
        has_ended = next(sweep, True)
        for part, hooks in before.items():
            part.is_invalid, part.on_invalid = hooks
        if has_ended:
            return
        yield removed.copy()
        removed.clear()
