#!/usr/bin/env bash
# Counting up gives a key a new time to live, in some backends.
#
# One would guess that `incr` keeps the timeout of a key, as Redis and Django's memory backend do. With the
# file backend of Django 5.2.20 the key gets the default, 300 seconds, because the base class reads the value
# and sets it anew. A limit of so many requests a second, made with `add` and `incr` and tested on one
# backend, never opens again on the other. The contract of a cache that counts should say what happens to the
# time to live.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check Django==5.2.20

"$dir/venv/bin/python" - "$dir/cache" <<'PY'
import sys
import time

from django.conf import settings

backends = "django.core.cache.backends."
settings.configure(
    CACHES={
        "default": {"BACKEND": backends + "locmem.LocMemCache"},
        "files": {"BACKEND": backends + "filebased.FileBasedCache", "LOCATION": sys.argv[1]},
    }
)
from django.core.cache import caches  # noqa: E402

for name in ("default", "files"):
    caches[name].add("requests", 0, timeout=1)
    caches[name].add("untouched", 0, timeout=1)
    caches[name].incr("requests")
time.sleep(1.5)
left = {name: (caches[name].get("requests"), caches[name].get("untouched")) for name in ("default", "files")}
print("after 1.5 s, of keys that live for 1 s (counted up, left alone):")
print("  in memory:", left["default"])
print("  in files: ", left["files"])
assert left == {"default": (None, None), "files": (1, None)}
PY
