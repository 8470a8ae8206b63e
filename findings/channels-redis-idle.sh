#!/usr/bin/env bash
# A WebSocket that is closed after five quiet seconds.
#
# One would guess that Django Channels' Redis layer, with default settings, waits for a message as long as it
# takes. It waits in rounds of BZPOPMIN with a timeout of five seconds, and redis-py 8 has a default socket
# timeout of five seconds, which always ends first. So `receive` raises on a healthy server, and the consumer
# ends. A busy site or a short test never shows it. `?socket_timeout=30` in the URL mends it.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile channels-redis==4.3.0 redis==8.2.1
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
"$dir/valkey/bin/valkey-server" --port 0 --unixsocket "$dir/socket" --save "" > "$dir/log" &
until test -S "$dir/socket"; do sleep 0.1; done

"$dir/venv/bin/python" - "unix://$dir/socket" <<'PY'
import asyncio
import sys

import redis
from channels_redis.core import RedisChannelLayer


async def after_seven_seconds(url):
    layer = RedisChannelLayer(hosts=[url])
    try:
        await asyncio.wait_for(layer.receive(await layer.new_channel()), 7)
    except redis.TimeoutError:
        return "has failed"
    except TimeoutError:
        return "still waits"


async def main():
    urls = sys.argv[1], f"{sys.argv[1]}?socket_timeout=30"
    by_default, patient = await asyncio.gather(*map(after_seven_seconds, urls))
    print(f"an idle consumer, by default:             {by_default}")
    print(f"an idle consumer, with socket_timeout=30: {patient}")
    assert (by_default, patient) == ("has failed", "still waits")


asyncio.run(main())
PY
