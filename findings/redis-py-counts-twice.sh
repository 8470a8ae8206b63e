#!/usr/bin/env bash
# One `incr`, counted twice.
#
# One would guess that a command which may have been carried out, such as INCR after a timeout, ends with an
# error. redis-py 8.1.0 repeats every command after a timeout or a lost connection, up to three times by
# default: while the server is busy for less than a second, an increment of a new key returns 2. Orders or
# requests are thus counted too often just when the server is slow. A client should repeat by itself only what
# has the same effect twice; here `Retry(NoBackoff(), 0)` leaves the decision to the caller.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check redis==8.1.0
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
"$dir/valkey/bin/valkey-server" --port 0 --unixsocket "$dir/socket" --save "" --enable-debug-command yes > "$dir/log" &
until test -S "$dir/socket"; do sleep 0.1; done

"$dir/venv/bin/python" - "$dir/socket" <<'PY'
import sys
import time
from threading import Thread

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


def connect(**options):
    return redis.Redis(unix_socket_path=sys.argv[1], **options)


def count(key, **options):
    """Increments a new key while the server does something else for a while."""
    client = connect(socket_timeout=0.5, **options)
    client.ping()
    busy = Thread(target=connect().execute_command, args=("DEBUG", "SLEEP", "0.8"))
    busy.start()
    time.sleep(0.1)
    try:
        result = client.incr(key)
    except redis.TimeoutError as error:
        result = type(error).__name__
    busy.join()
    return result, int(connect().get(key))


by_default, without_retry = count("orders"), count("visits", retry=Retry(NoBackoff(), 0))
print("incr of a new key, by default:  returned {}, the server has {}".format(*by_default))
print("incr of a new key, no retries:  returned {}, the server has {}".format(*without_retry))
assert by_default == (2, 2) and without_retry == ("TimeoutError", 1)
PY
