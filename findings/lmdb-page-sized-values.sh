#!/usr/bin/env bash
# In LMDB a value of 4,096 bytes takes twice the room of one of 4,080.
#
# One would guess that values of exactly a page are the best fit for a store made of pages. LMDB (Python
# binding 3.0.0) puts values of more than about half a page on pages of their own, and the first of them
# begins with a header of 16 bytes, so that 4,096 bytes need two. Blocks and buffers are often cut to powers
# of two; half of the file and of the page cache is then empty. Cut them 16 bytes shorter.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check lmdb==3.0.0

"$dir/venv/bin/python" - "$dir" <<'PY'
import sys

import lmdb

COUNT = 2_000


def bytes_each(size):
    with lmdb.open(f"{sys.argv[1]}/{size}", map_size=1 << 28) as store:
        with store.begin(write=True) as transaction:
            for number in range(COUNT):
                transaction.put(b"%08d" % number, bytes(size))
        return (store.info()["last_pgno"] + 1) * store.stat()["psize"] // COUNT


taken = {size: bytes_each(size) for size in (1_000, 2_100, 4_080, 4_081, 4_096, 8_176, 8_192)}
for size, room in taken.items():
    print(f"a value of {size:5,} bytes takes {room:6,} bytes of the file")
assert taken[4_080] < 4_200 and taken[4_096] > 8_000 and taken[8_192] > 12_000
PY
