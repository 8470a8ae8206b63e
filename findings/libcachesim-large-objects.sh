#!/usr/bin/env bash
# Some simulated caches never admit what is larger than a hundredth of them.
#
# One would guess that a policy decides what leaves the cache, and that any object fits that is smaller than
# the cache. In libCacheSim (Python package 0.3.5) a policy made of several queues refuses what does not fit
# the first one: W-TinyLFU and LIRS leave out objects over 1 % of the cache, S3-FIFO those from 10 %, 2Q and
# SLRU those over 25 %; each request for them is a miss. In a trace with sizes, a small cache then ranks the
# policies by this limit and not by how well they evict. Compare them with equal sizes, or with a cache of a
# hundred times the largest object.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check --no-deps libcachesim==0.3.5 numpy==2.4.6

"$dir/bin/python" - 2> "$dir/log" <<'PY' || { tail -n 1 "$dir/log"; exit 1; }
import libcachesim

SIZE = 10_000


def hit(cache, size):
    """Whether an object is there when it is asked for a second time in a row."""
    first, second = libcachesim.Request(), libcachesim.Request()
    for request in (first, second):
        request.obj_id = request.obj_size = size
    cache.get(first)
    return cache.get(second)


largest = {}
for policy in ("LRU", "ARC", "Sieve", "SLRU", "TwoQ", "S3FIFO", "LIRS", "WTinyLFU"):
    cache = getattr(libcachesim, policy)(SIZE)
    largest[policy] = max(size for size in range(50, SIZE + 1, 50) if hit(cache, size)) / SIZE
    print(f"{policy:8} admits objects of up to {largest[policy]:6.1%} of the cache")
assert largest["LRU"] == largest["ARC"] == largest["Sieve"] == 1
assert largest["S3FIFO"] < 0.1 and largest["WTinyLFU"] < 0.02 and largest["LIRS"] < 0.02
PY
