#!/usr/bin/env bash
# Compiled code raises TypeError when it reads an optional attribute that a method has just set.
#
# After `self.job = None`, mypy takes the attribute for None, also across calls. One would guess that this only
# concerns the checker. mypyc 2.4.1 compiles the code without a warning, and enforces the narrowed type: the next
# `self.job is not None` raises "None object expected; got str". The same code returns True without compilation,
# and so does the compiled comparison in a method of its own.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
class Worker:
    job: str | None = None

    def take(self) -> None:
        self.job = "mail"

    def is_busy(self) -> bool:
        return self.job is not None

    def inline(self) -> bool:
        self.job = None
        self.take()
        return self.job is not None

    def by_method(self) -> bool:
        self.job = None
        self.take()
        return self.is_busy()
PY
"$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
mv compiled.py interpreted.py

"$dir/bin/python" - <<'PY'
import compiled
import interpreted

assert interpreted.Worker().inline() and compiled.Worker().by_method()
try:
    seen = compiled.Worker().inline()
except TypeError as error:
    seen = str(error)
print("interpreted: True; compiled:", seen)
assert seen == "None object expected; got str"
PY
