"""The namespace of a key, for which there are settings, rights, statistics and dictionaries."""

from __future__ import annotations


def namespace_of(key: str) -> str:
    """Returns the part of the key before its first colon; "" if it has no colon."""
    namespace, colon, _ = key.partition(":")
    return namespace if colon else ""
