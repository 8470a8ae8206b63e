#!/usr/bin/env bash
# Two equal tuples of strings can be two keys.
#
# One would guess that `cache[("eu", "eu")]` finds what was stored under an equal tuple, as in a dict.
# diskcache 5.6.3 compares pickled bytes, and pickle writes an object that occurs twice as one string and a
# reference to it. A tuple of literals (one object, twice) and a tuple of strings from a request (two objects)
# are then different keys, and a function with `memoize` is computed again for equal arguments. Whoever makes
# keys from arguments should write the arguments one by one, and not serialise the object that holds them.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check diskcache==5.6.3

"$dir/venv/bin/python" - "$dir/cache" <<'PY'
import sys

import diskcache

source, target = "from=eu-west&to=eu-west".replace("from=", "").split("&to=")
written, read = ("eu-west", "eu-west"), (source, target)
calls = []

with diskcache.Cache(sys.argv[1]) as cache:

    @cache.memoize()
    def latency(source, target):
        calls.append((source, target))
        return 1

    cache[written] = "1 ms"
    found = cache.get(read)
    latency(*written)
    latency(*read)
    cache["eu-west", "us-east"] = "80 ms"
    different = cache.get((source, "".join(["us-", "east"])))

print("the tuples are equal:        ", written == read)
print("stored under one, read by the other:", found)
print("calls of a memoized function:", calls)
print("with two different strings:  ", different)
assert written == read and found is None and len(calls) == 2 and different == "80 ms"
PY
