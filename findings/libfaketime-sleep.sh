#!/usr/bin/env bash
# Skewing only the wall clock with libfaketime makes Python's time.sleep raise an error.
#
# A test of clock skew sets FAKETIME_DONT_FAKE_MONOTONIC=1, and one would guess that sleeping then works as
# usual. With libfaketime 0.9.10 (Debian 12) and Python 3.11, time.sleep raises "OSError: [Errno 22] Invalid
# argument". asyncio.sleep works, so a server runs well until one of its threads sleeps.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq libfaketime=0.9.10-2.1 2> /dev/null
dpkg-deb --extract ./*.deb .

run() {
  LD_PRELOAD=$(echo "$dir"/usr/lib/*/faketime/libfaketime.so.1) FAKETIME=+20 FAKETIME_DONT_FAKE_MONOTONIC=$1 \
    /usr/bin/python3.11 -c "import asyncio, time; $2; print('slept')" 2>&1 | tail -1 || true
}
both=$(run 0 'time.sleep(0.01)')
wall=$(run 1 'time.sleep(0.01)')
loop=$(run 1 'asyncio.run(asyncio.sleep(0.01))')
printf 'both clocks, time.sleep: %s\nwall clock, time.sleep: %s\nwall clock, asyncio.sleep: %s\n' "$both" "$wall" "$loop"
[ "$both $loop" = "slept slept" ]
[ "$wall" = "OSError: [Errno 22] Invalid argument" ]
