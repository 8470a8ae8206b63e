#!/usr/bin/env bash
# Compiled code never frees a large integer that it has formatted.
#
# One would guess that `b"%d" % n` and `b"%i" % n` are the same, as they are in the interpreter. With mypyc 2.4.1,
# `%d`, `str(n)` and f-strings each keep a reference to an integer from 2**62 on; `%i` keeps none. The text is correct,
# so only the memory shows it. Three in four 64-bit hashes are that large.
#
# Output: 100 references left by percent_d, with_str and f_string for 2**62; 0 for percent_i, and for 2**62 - 1.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
def percent_d(number: int) -> bytes:
    return b"%d" % number


def percent_i(number: int) -> bytes:
    return b"%i" % number


def with_str(number: int) -> str:
    return str(number)


def f_string(number: int) -> str:
    return f"is {number}"
PY
"$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
rm compiled.py

"$dir/bin/python" - <<'PY'
import sys

import compiled

for name in ("percent_d", "with_str", "f_string", "percent_i"):
    for offset in (-1, 0):
        number = 2**62 + offset
        before = sys.getrefcount(number)
        for _ in range(100):
            getattr(compiled, name)(number)
        left = sys.getrefcount(number) - before
        print(f"{name}({number}): {left} references left after 100 calls")
        assert left == (100 if offset == 0 and name != "percent_i" else 0)
PY
