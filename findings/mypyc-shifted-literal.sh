#!/usr/bin/env bash
# In compiled code, a literal that is shifted by an i64 has only 32 bits.
#
# mypyc's i64 is a 64-bit integer, so one would guess that `1 << count` is exact up to a count of 62. With mypyc 2.4.1
# and gcc on x86-64, a count of 31 gives -2147483648, and a count of 40 gives 256, without a warning or an error: the
# literal stays an `int` in C. A local variable of type i64 does not help. The result is right if the 1 is an argument.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
from mypy_extensions import i64


def of_literal(count: i64) -> i64:
    return 1 << count


def of_variable(count: i64) -> i64:
    one: i64 = 1
    return one << count


def of_argument(one: i64, count: i64) -> i64:
    return one << count
PY
"$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
rm compiled.py

"$dir/bin/python" - <<'PY'
from compiled import of_argument, of_literal, of_variable

for count, seen in [(30, 2**30), (31, -(2**31)), (40, 256)]:
    found = of_literal(count), of_variable(count), of_argument(1, count)
    print(f"1 << {count} with a literal, a variable and an argument: {found}")
    assert found == (seen, seen, 2**count)
PY
