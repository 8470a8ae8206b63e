#!/usr/bin/env bash
# Who opens an LMDB file with the default size can delete nothing from it.
#
# The size of an LMDB map is a limit for growth, so one would guess that whoever opens the file with a smaller
# one can still read, delete and make room. With the Python binding 3.0.0, whose default is 10 MiB, a larger
# file is opened with a map of just its size. It reads well, and each write ends with MapFullError, deletions
# too: they copy the pages that they change. A tool for a store on disk must open it with more than the size
# of the file, and a store that is full needs a larger map before it can be emptied.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check lmdb==3.0.0

"$dir/venv/bin/python" - "$dir/store" <<'PY'
import os
import sys

import lmdb


def delete(**options):
    with lmdb.open(sys.argv[1], **options) as store:
        with store.begin() as transaction:
            found = len(transaction.get(b"19999"))
        try:
            with store.begin(write=True) as transaction:
                result = transaction.delete(b"19999")
        except lmdb.MapFullError as error:
            result = type(error).__name__
        return store.info()["map_size"] >> 20, found, result


with lmdb.open(sys.argv[1], map_size=1 << 30) as store, store.begin(write=True) as transaction:
    for number in range(20_000):
        transaction.put(b"%d" % number, bytes(1_000))

print("size of the file:", os.path.getsize(sys.argv[1] + "/data.mdb") >> 20, "MiB")
by_default, with_room = delete(), delete(map_size=1 << 30)
print("opened by default:  map of {} MiB, read {} bytes, deleted: {}".format(*by_default))
print("opened with 1 GiB:  map of {} MiB, read {} bytes, deleted: {}".format(*with_room))
assert by_default[1:] == (1_000, "MapFullError") and with_room[1:] == (1_000, True)
PY
