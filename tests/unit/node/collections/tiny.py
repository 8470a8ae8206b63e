"""Makes a few elements a large collection, with every kind of split and merge, and several parts."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

SIZES = {
    "cacheservice.node.collections.tree.LEAF_BYTES": 48,
    "cacheservice.node.collections.tree.FANOUT": 4,
    "cacheservice.node.collections.forms.MAX_PACKED_BYTES": 64,
    "cacheservice.node.rebalancing.large_copies.PART_BYTES": 200,
    "cacheservice.persistence.assembly.PART_BYTES": 200,
    "cacheservice.node.rebalancing.plan.MAX_INLINE_BYTES": 2_000,
}


@contextmanager
def tiny_sizes() -> Iterator[None]:
    with ExitStack() as patches:
        for name, size in SIZES.items():
            patches.enter_context(patch(name, size))
        yield
