#!/usr/bin/env bash
# A Lua script that adds one to a counter damages the timestamp beside it.
#
# Lua has doubles, so one would guess that JSON numbers survive a script up to 2^53, as in JavaScript. The
# `cjson` of Valkey 9.1.0 writes 14 digits: a time in milliseconds comes back whole, one in microseconds is
# rounded to a hundred of them and written as 1.7975289811591e+15, which strict readers of integers refuse.
# The script need not touch the field. Keep such numbers as strings, or in a hash of their own.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check valkey==6.2.0
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
"$dir/valkey/bin/valkey-server" --port 0 --unixsocket "$dir/socket" --save "" > "$dir/log" &
until test -S "$dir/socket"; do sleep 0.1; done

"$dir/venv/bin/python" - "$dir/socket" <<'PY'
import json
import sys

import valkey

client = valkey.Valkey(unix_socket_path=sys.argv[1], decode_responses=True)
COUNT = """
local user = cjson.decode(redis.call('GET', KEYS[1]))
user.visits = user.visits + 1
redis.call('SET', KEYS[1], cjson.encode(user))
"""


def seen(time):
    client.set("user:1", json.dumps({"seen": time, "visits": 1}))
    client.eval(COUNT, 1, "user:1")
    stored = client.get("user:1")
    print(f"seen was {time}, now {stored}")
    return json.loads(stored)["seen"]


milliseconds, microseconds = 1_797_528_981_159, 1_797_528_981_159_123
assert int(float(microseconds)) == microseconds  # a double can hold it
assert seen(milliseconds) == milliseconds
assert seen(microseconds) == microseconds // 100 * 100
PY
