#!/usr/bin/env bash
# A read that prolongs a session throws it out of everybody's near cache.
#
# Valkey tells clients that keep copies (CLIENT TRACKING) when a key changes, and EXEC fails when a watched
# key did. One would guess that `GETEX key EX 3600`, a read that renews the time to live, changes nothing that
# they know. In Valkey 9.1.0 it counts as a write, as EXPIRE does: all copies are dropped, and transactions of
# others fail, at each read. Sliding expiration and near caches thus cancel each other out. A cache that has
# both should tell readers when the value changes, and not when its time to live does.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check valkey==6.2.0
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
"$dir/valkey/bin/valkey-server" --port 0 --unixsocket "$dir/socket" --save "" > "$dir/log" &
until test -S "$dir/socket"; do sleep 0.1; done

"$dir/venv/bin/python" - "$dir/socket" <<'PY'
import socket
import sys

import valkey

client = valkey.Valkey(unix_socket_path=sys.argv[1])
near = socket.socket(socket.AF_UNIX)
near.connect(sys.argv[1])
near.settimeout(0.5)


def ask(command):
    near.sendall(command.encode() + b"\r\n")
    return near.recv(65_536)


def dropped(read):
    """Whether a client with a copy of the key is told to drop it when another one reads the key."""
    ask("GET session")
    read()
    try:
        return b"invalidate" in near.recv(65_536)
    except TimeoutError:
        return False


def aborted(read):
    with client.pipeline() as transaction:
        transaction.watch("session")
        read()
        transaction.multi()
        transaction.get("session")
        try:
            return not transaction.execute()
        except valkey.WatchError:
            return True


client.set("session", "Ada", ex=3600)
ask("HELLO 3")
ask("CLIENT TRACKING ON")
reads = {"GET": lambda: client.get("session"), "GETEX": lambda: client.getex("session", ex=3600)}
results = {name: (dropped(read), aborted(read)) for name, read in reads.items()}
for name, (copies, transactions) in results.items():
    print(f"{name:5} by another client: copies dropped: {copies}, transaction aborted: {transactions}")
assert results == {"GET": (False, False), "GETEX": (True, True)}
PY
