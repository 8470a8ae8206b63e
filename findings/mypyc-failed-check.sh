#!/usr/bin/env bash
# A value that fails a type check of compiled code is never freed.
#
# mypyc compiles annotated Python, and checks at run time that a value of unknown type has the annotated one. One
# would guess that the TypeError costs no more than any other exception. With mypyc 2.4.1, each value that fails
# such a check keeps a reference that nobody gives back: neither it nor what it refers to is freed before the
# process ends. A service that catches the error and goes on, such as one whose caller sends the wrong type again
# and again, grows by each refused value. Arguments that are refused at the call of a compiled function are freed, as
# are those of the same code without compilation.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check "mypy[mypyc]==2.4.1" setuptools==80.9.0

cat > compiled.py <<'PY'
from typing import Any


def checked_in_the_body(given: Any) -> int:
    data: bytes = given
    return len(data)


def checked_at_the_call(given: bytes) -> int:
    return len(given)
PY
"$dir/bin/mypyc" compiled.py > build.log 2>&1 || { cat build.log; exit 1; }
rm compiled.py

"$dir/bin/python" - <<'PY'
import gc
import weakref

import compiled


class Value:
    """Not bytes."""


def still_there(function):
    """Calls the function with 100 values; returns how many of them exist afterwards, and the last error."""
    references = []
    for _ in range(100):
        value = Value()
        references.append(weakref.ref(value))
        try:
            function(value)
        except TypeError as error:
            message = str(error)
        del value
    gc.collect()
    return sum(reference() is not None for reference in references), message


for name in ("checked_at_the_call", "checked_in_the_body"):
    left, message = still_there(getattr(compiled, name))
    print(f"{name}: {left} of 100 refused values are still in memory ({message})")
    assert left == (100 if name == "checked_in_the_body" else 0)
PY
