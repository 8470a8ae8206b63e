"""The namespace of a key, for which there are settings, rights, statistics and dictionaries."""

from __future__ import annotations

from typing import Final

FOLLOWER_NAMESPACE: Final = "cacheservice-follow"
"""Holds the checkpoints of `cacheservice follow`, which are true only for the cluster that has them."""


def namespace_of(key: str) -> str:
    """Returns the part of the key before its first colon; "" if it has no colon."""
    namespace, colon, _ = key.partition(":")
    return namespace if colon else ""
