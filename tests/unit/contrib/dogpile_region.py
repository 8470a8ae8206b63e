"""Builds a dogpile.cache region for a node."""

from typing import Any

from dogpile.cache import CacheRegion, make_region


def region_at(address: str, **arguments: Any) -> CacheRegion:
    return make_region().configure(
        "cacheservice", arguments={"targets": address, "timeout": 10, "secret": "s", **arguments}
    )
