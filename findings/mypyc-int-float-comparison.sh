#!/usr/bin/env bash
# Compiled code rounds an integer to a float before it compares the two.
#
# Python compares an int with a float exactly, so `float(n) == n` tells whether a double can hold n. With mypyc 2.4.1
# and annotated operands, that test is true for 2**53 + 1, and `<` is false. The compiler does not warn.
#
# Output: interpreted (False, True), compiled (True, False)
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --no-compile --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
def compare(nearest: float, whole: int) -> tuple[bool, bool]:
    return nearest == whole, nearest < whole
PY
MYPYC_OPT_LEVEL=0 "$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
mv compiled.py interpreted.py

"$dir/bin/python" - <<'PY'
import compiled
import interpreted

seen = [module.compare(2.0**53, 2**53 + 1) for module in (interpreted, compiled)]
print(f"interpreted {seen[0]}, compiled {seen[1]}")
assert seen == [(False, True), (True, False)]
PY
