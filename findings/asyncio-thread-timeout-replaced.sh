#!/usr/bin/env bash
# A TimeoutError that loses its cause on the way out of a thread.
#
# One would guess that `asyncio.to_thread` raises the exception that its function has raised. It does for a
# ConnectionError, and for a subclass of TimeoutError. A plain TimeoutError, as from a socket, is replaced by a
# new one with the same arguments, and without the cause, the attributes and the thread's traceback. That began
# when concurrent.futures.TimeoutError became the built-in one.
#
# Seen: CPython 3.11.17 replaces it, and 3.13.16 does not.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

cat > "$dir/show.py" <<'PY'
import asyncio


class Subclass(TimeoutError):
    pass


def query(kind):
    error = kind("no answer")
    error.host = "db"
    raise error from KeyError("the cause")


async def main():
    for kind in ConnectionError, Subclass, TimeoutError:
        try:
            await asyncio.to_thread(query, kind)
        except kind as error:
            print(kind.__name__, "kept" if error.__cause__ and vars(error) else "replaced", end="; ")


asyncio.run(main())
PY

for expected in "3.11.17 replaced" "3.13.16 kept"; do
  version=${expected% *}
  micromamba create --yes --quiet --prefix "$dir/$version" --channel conda-forge "python=$version"
  seen=$("$dir/$version/bin/python" "$dir/show.py")
  echo "$version: $seen"
  test "$seen" = "ConnectionError kept; Subclass kept; TimeoutError ${expected#* }; "
done
