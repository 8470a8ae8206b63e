#!/usr/bin/env bash
# Compiled code cannot read a Final tuple of floats.
#
# With mypyc 2.4.1, a module with `BOUNDS: Final = (0.5, 1.5)` compiles and imports, and interpreted code can read the
# constant. A compiled function that reads it raises NameError: the generated check takes the tuple as set only while an
# exception is pending. The annotation `Final[tuple[float, ...]]` avoids that.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
from typing import Final

INFERRED: Final = (0.5, 1.5)
ANNOTATED: Final[tuple[float, ...]] = (*(0.5,), *(1.5,))


def inferred() -> object:
    return INFERRED


def annotated() -> object:
    return ANNOTATED
PY
MYPYC_OPT_LEVEL=0 "$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
rm compiled.py

"$dir/bin/python" - <<'PY'
import compiled

assert compiled.annotated() == compiled.INFERRED == (0.5, 1.5)
try:
    compiled.inferred()
except NameError as error:
    print(f"NameError: {error}")
else:
    raise SystemExit("the constant can be read")
PY
