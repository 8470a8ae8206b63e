#!/usr/bin/env bash
# One protobuf message in ten thousand takes ten thousand times as long as the others, in a process with a large heap.
#
# One would guess that reading a message of a few bytes costs the same whatever else the process holds. The
# Python package protobuf 7.37.1 calls glibc's `malloc_trim` for every ten thousand blocks of messages that it
# frees. That walks through all freed memory of the process, and asks the system to take back each hole of a page
# or more, every time anew. Here one read of ten bytes returns memory that had nothing to do with protobuf. In a
# server with gigabytes of objects that come and go, requests stop for tens of milliseconds, several times a
# second. What helps is an allocator of one's own, such as jemalloc by LD_PRELOAD.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check protobuf==7.37.1

"$dir/bin/python" - <<'PY'
import platform
from statistics import median
from time import perf_counter

from google.protobuf.wrappers_pb2 import BytesValue


def resident_pages():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1])


print(*platform.libc_ver())
message = BytesValue(value=bytes(10)).SerializeToString()
objects = [bytes(20_000) for _ in range(20_000)]
del objects[::2]

seconds, returned = [], []
before = resident_pages()
for _ in range(25_000):
    begin = perf_counter()
    BytesValue.FromString(message)
    seconds.append(perf_counter() - begin)
    now = resident_pages()
    returned.append(before - now)
    before = now
slow = returned.index(max(returned))
print(f"usual time of a message: {median(seconds) * 1e6:.1f} us")
print(f"message {slow + 1:,}: {seconds[slow] * 1e6:,.0f} us, and {returned[slow] * 4 // 1024} MiB went to the system")
assert slow < 10_000
assert returned[slow] > 10_000
assert sum(pages > 10_000 for pages in returned) == 1
assert seconds[slow] > 100 * median(seconds)
PY
