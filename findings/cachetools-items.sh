#!/usr/bin/env bash
# Listing an LRU cache makes it forget what was used last.
#
# One would guess that only lookups of a key count as use. In cachetools 8.0.5 `items()`, `values()`,
# `dict(cache)` and `==` look every entry up in the order in which they were stored, and that is the order of
# eviction afterwards. A metrics job or a snapshot that walks a cache every few seconds thus turns LRU into
# FIFO. Walk a copy, or the keys.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check cachetools==8.0.5

"$dir/bin/python" - <<'PY'
import copy

from cachetools import LRUCache


def kept(look):
    cache = LRUCache(maxsize=3)
    for key in ("a", "b", "c"):
        cache[key] = key.upper()
    cache["a"]  # now the most recently used
    look(cache)
    cache["d"] = "D"  # evicts one
    return sorted(cache)


looks = {
    "nothing": lambda cache: None,
    "keys()": lambda cache: list(cache.keys()),
    "a copy": lambda cache: dict(copy.copy(cache)),
    "items()": lambda cache: list(cache.items()),
    "dict()": dict,
    "==": lambda cache: cache == {},
}
for name, look in looks.items():
    print(f"a was read, then {name:8} then d was stored: {kept(look)}")
assert all("a" in kept(looks[name]) for name in ("nothing", "keys()", "a copy"))
assert all("a" not in kept(looks[name]) for name in ("items()", "dict()", "=="))
PY
