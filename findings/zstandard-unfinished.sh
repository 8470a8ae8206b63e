#!/usr/bin/env bash
# A snapshot that is half written reads as a shorter one.
#
# One would guess that a reader of compressed files raises an error where the data ends too early, as Python's
# gzip does. With zstandard 0.26.0 it returns what there is and then the end of the file: the snapshot of a
# process that was killed, or a copy that broke off, loads without an error and lacks its last entries. A
# format for snapshots needs an end mark or a count of its own, and its reader has to insist on it.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check zstandard==0.26.0

"$dir/venv/bin/python" - "$dir" <<'PY'
import gzip
import sys

import zstandard

ENTRIES = [b"user:%d\n" % number for number in range(300_000)]


def count(path, open_file):
    try:
        with open_file(path) as file:
            return sum(chunk.count(b"\n") for chunk in iter(lambda: file.read(65_536), b""))
    except EOFError as error:
        return f"EOFError: {error}"


def save(path, open_file):
    """Counts the entries as seen before the writer closes the file, and after."""
    with open_file(path, "wb") as file:
        file.write(b"".join(ENTRIES))
        file.flush()
        early = count(path, open_file)
    return early, count(path, open_file)


def cut(path, open_file):
    with open(path, "r+b") as file:
        file.truncate(file.seek(0, 2) // 2)
    return count(path, open_file)


results = {}
for name, open_file in {"gzip": gzip.open, "zstandard": zstandard.open}.items():
    path = f"{sys.argv[1]}/{name}"
    results[name] = [*save(path, open_file), cut(path, open_file)]
    for state, seen in zip(("being written", "finished", "cut in half"), results[name], strict=True):
        print(f"{name:9} {state:13} of {len(ENTRIES):,} entries: {seen}")
assert all("EOFError" in str(results["gzip"][state]) for state in (0, 2))
assert all(0 < results["zstandard"][state] < len(ENTRIES) for state in (0, 2))
assert results["gzip"][1] == results["zstandard"][1] == len(ENTRIES)
PY
