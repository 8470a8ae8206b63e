#!/usr/bin/env bash
# A lock that is released by a thread that did not make it.
#
# One would guess that releasing a lock that is not held raises LockError, which programs catch. In redis-py
# 8.2.1 it does so only in the thread that made the Lock. Its token is thread-local, and is set to None only
# there, so any other thread gets AttributeError. No command reaches the server.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile redis==8.2.1

"$dir/venv/bin/python" - <<'PY'
from concurrent.futures import ThreadPoolExecutor

import redis

lock = redis.Redis(unix_socket_path="unused").lock("report")


def error_of(method):
    try:
        method()
    except Exception as error:
        return type(error).__name__


with ThreadPoolExecutor() as pool:
    own, other = error_of(lock.release), pool.submit(error_of, lock.release).result()
print(f"release, in the thread that made it: {own}")
print(f"release, in another thread:          {other}")
assert (own, other) == ("LockError", "AttributeError")
PY
