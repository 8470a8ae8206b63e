#!/usr/bin/env bash
# In pip's isolated build, mypy still sees the types of the packages that are installed outside of it.
#
# One would guess that a wheel which is built in isolation is the same in every environment. pip 25.2 hides the
# environment's packages from `import` alone. mypy 2.4.1 asks the interpreter for its site packages, and reads
# their stubs. So mypyc accepts in a developer's environment what it refuses in a container, or compiles it
# differently. Give it --no-site-packages.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
pip() { "$dir/venv/bin/pip" --disable-pip-version-check "$@"; }
pip install --quiet pip==25.2 iniconfig==2.1.0

mkdir "$dir/project"
cat > "$dir/project/pyproject.toml" <<'TOML'
[build-system]
requires = ["mypy==2.4.1"]
build-backend = "backend"
backend-path = ["."]
TOML
cat > "$dir/project/backend.py" <<'PY'
import os
from importlib.util import find_spec

from mypy import api


def build_wheel(*_, **__):
    with open(os.environ["SEEN"], "w") as seen:
        print("import finds it:", find_spec("iniconfig") is not None, file=seen)
        for flags in ([], ["--no-site-packages"]):
            status = api.run([*flags, "-c", "import iniconfig"])[2]
            print(" ".join(["mypy", *flags]), "finds it:", status == 0, file=seen)
    raise SystemExit("no wheel is needed")
PY
SEEN="$dir/seen" pip wheel --wheel-dir "$dir" "$dir/project" > /dev/null 2>&1 || true
cat "$dir/seen"
diff - "$dir/seen" <<'SEEN'
import finds it: False
mypy finds it: True
mypy --no-site-packages finds it: False
SEEN
