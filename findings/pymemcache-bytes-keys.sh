#!/usr/bin/env bash
# The same key, as text and as bytes, is kept on two servers.
#
# memcached knows bytes alone, and pymemcache takes both, so one would guess that "user:1" and b"user:1" are
# one key. They are with one server. With several, `HashClient` of pymemcache 4.0.0 chooses the server by the
# key as Python prints it, and b'user:1' prints as other characters: two thirds of the keys that one module
# writes as bytes are not there for another that reads them as text, and what one of them deletes stays alive
# for the other. A client must turn a key into bytes before it hashes it.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check pymemcache==4.0.0
apt-get download -q=2 memcached=1.6.18-1+deb12u1 libevent-2.1-7 libsasl2-2 2> /dev/null
for package in *.deb; do dpkg -x "$package" .; done
for server in a b c; do
  LD_LIBRARY_PATH=$(echo "$dir"/usr/lib/*-linux-gnu) usr/bin/memcached -u "$(id -un)" -s "$server" &
  until test -S "$server"; do sleep 0.1; done
done

venv/bin/python - <<'PY'
import os

from pymemcache.client.hash import HashClient

KEYS = [f"user:{number}" for number in range(300)]


def found(servers):
    client = HashClient([os.path.abspath(server) for server in servers], default_noreply=False)
    client.flush_all()
    for key in KEYS:
        client.set(key.encode(), b"value")
    as_text = sum(client.get(key) is not None for key in KEYS)
    return as_text, sum(client.get(key.encode()) is not None for key in KEYS)


one, three = found("a"), found("abc")
print(f"{len(KEYS)} keys written as bytes")
print("  one server:    found as text {}, as bytes {}".format(*one))
print("  three servers: found as text {}, as bytes {}".format(*three))
assert one == (300, 300) and three[0] < 200 and three[1] == 300
PY
