#!/usr/bin/env bash
# A current Python for Linux whose socket module lacks an option of 2013.
#
# One would guess that every Python for Linux has `socket.TCP_NOTSENT_LOWAT`: the kernel has had the option
# since 3.12, and Python has named it since 3.7. conda-forge's build does not, although the option works when
# it is given by its number.
#
# Seen: with conda-forge's Python 3.15.1, the name is missing, and option 25 reads back as it was set.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/python" --channel conda-forge python=3.15.1

python/bin/python - <<'PY' | tee seen
import socket

with socket.socket() as connection:
    connection.setsockopt(socket.IPPROTO_TCP, 25, 4096)
    print(hasattr(socket, "TCP_NOTSENT_LOWAT"), connection.getsockopt(socket.IPPROTO_TCP, 25))
PY
diff seen - <<< "False 4096"
