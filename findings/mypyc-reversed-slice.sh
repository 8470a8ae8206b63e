#!/usr/bin/env bash
# In compiled code, a slice of bytes that starts after its end raises SystemError.
#
# In Python, b"abc"[2:1] is empty, as for every sequence. With mypyc 2.4.1, the same slice of a value that is
# annotated as bytes raises "SystemError: Negative size passed to PyBytes_FromStringAndSize". Slices of str and list
# are empty, as they should be. So tests of the uncompiled code pass, and the compiled code fails.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --no-compile --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
def of_bytes(data: bytes, start: int, stop: int) -> bytes:
    return data[start:stop]


def of_others(text: str, items: list[int], start: int, stop: int) -> tuple[str, list[int]]:
    return text[start:stop], items[start:stop]
PY
MYPYC_OPT_LEVEL=0 "$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
mv compiled.py interpreted.py

"$dir/bin/python" - <<'PY'
import compiled
import interpreted

assert interpreted.of_bytes(b"abc", 2, 1) == b""
assert compiled.of_others("abc", [1, 2, 3], 2, 1) == ("", [])
try:
    compiled.of_bytes(b"abc", 2, 1)
except SystemError as error:
    print(f'b"abc"[2:1] raises SystemError: {error}')
else:
    raise AssertionError("the slice is empty, as in Python")
PY
