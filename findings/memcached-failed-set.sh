#!/usr/bin/env bash
# A `set` that fails deletes what was there.
#
# One would guess that a write which is refused changes nothing. When a value is larger than memcached 1.6.18
# takes, 1 MB by default, it answers "object too large for cache" and removes the old value, so that nobody
# reads what is out of date; `replace`, `append` and `cas` are refused too and leave it. A list that grows day
# by day thus does not freeze one day but is a miss for everyone, and each reader loads it from the database
# and fails to store it. Watch for refused writes, not for misses alone.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check pymemcache==4.0.0
apt-get download -q=2 memcached=1.6.18-1+deb12u1 libevent-2.1-7 libsasl2-2 2> /dev/null
for package in *.deb; do dpkg -x "$package" .; done
LD_LIBRARY_PATH=$(echo "$dir"/usr/lib/*-linux-gnu) usr/bin/memcached -u "$(id -un)" -s socket &
until test -S socket; do sleep 0.1; done

venv/bin/python - <<'PY'
import os

from pymemcache import Client, MemcacheServerError

client = Client(os.path.abspath("socket"), default_noreply=False)
LARGE = bytes(2_000_000)


def refused(write):
    client.set("orders", b"old")
    try:
        write()
    except MemcacheServerError as error:
        return error.args[0].decode()


writes = {
    "set": lambda: client.set("orders", LARGE),
    "replace": lambda: client.replace("orders", LARGE),
    "append": lambda: client.append("orders", LARGE),
    "cas": lambda: client.cas("orders", LARGE, client.gets("orders")[1]),
}
left = {}
for name, write in writes.items():
    answer = refused(write)
    left[name] = client.get("orders")
    print(f"{name:7} of 2 MB: {answer}; the key now has {left[name]}")
assert left == {"set": None, "replace": b"old", "append": b"old", "cas": b"old"}
PY
