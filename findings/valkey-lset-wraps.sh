#!/usr/bin/env bash
# LSET with an index far beyond the end overwrites the first element.
#
# One would guess that an index outside a list is an error, as the documentation of LSET says. In a small list,
# Valkey 9.1.0 uses only the lower 32 bits of the index: 4294967296 stands for 0, although LINDEX finds nothing
# there. A test that compares a server with Valkey must keep LSET's indexes small.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$dir"' EXIT
micromamba create --yes --quiet --prefix "$dir/valkey" --channel conda-forge valkey-server=9.1.0
"$dir/valkey/bin/valkey-server" --port 0 --unixsocket "$dir/socket" --save "" > "$dir/log" &
until test -S "$dir/socket"; do sleep 0.1; done
cli() { "$dir/valkey/bin/valkey-cli" -s "$dir/socket" --no-raw "$@"; }

for command in "RPUSH list a b" "LSET list 2 x" "LINDEX list 4294967296" "LSET list 4294967296 x" "LINDEX list 0"; do
  echo "$command: $(cli <<< "$command")"
done
test "$(cli LINDEX list 0)" = '"x"'
