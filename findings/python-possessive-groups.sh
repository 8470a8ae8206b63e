#!/usr/bin/env bash
# A possessive group that fails halfway keeps the characters that it has read.
#
# One would guess that `(?:x)?+` means `(?>(?:x)?)` in every Python that accepts both. In CPython 3.11.2, the
# version of Debian 12, the possessive form can go on from where its failed attempt stopped: `user(?::\d+)?+`
# matches "user:" in "user:name", and a pattern with optional SQL keywords does not match "insert into". The
# atomic form is right there, and both are in 3.11.5. Tests on the latest 3.11 therefore do not show it.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

for version in 3.11.2 3.11.5; do
  micromamba create --yes --quiet --channel conda-forge --prefix "$dir/$version" "python=$version" > /dev/null
  "$dir/$version/bin/python" - "$version" <<'PY'
import re
import sys


def matched(pattern, text):
    found = re.match(pattern, text)
    return found and found[0]


key, statement = "user:name", "insert into"
possessive = matched(r"user(?::\d+)?+", key), matched(r"insert(?: (?:ignore|delayed))*+ into", statement)
atomic = matched(r"user(?>(?::\d+)?)", key), matched(r"insert(?>(?: (?:ignore|delayed))*) into", statement)
print(f"{sys.argv[1]}: possessive {possessive}, atomic {atomic}")
assert atomic == ("user", statement)
assert possessive == (("user:", None) if sys.argv[1] == "3.11.2" else atomic)
PY
done
