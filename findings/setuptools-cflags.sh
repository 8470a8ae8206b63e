#!/usr/bin/env bash
# With setuptools 80, CFLAGS takes the place of Python's own compiler flags; with 75.1 it was added to them.
#
# One would guess that CFLAGS=-Wno-something turns off a warning, and nothing else. With setuptools 80.9.0 the
# extension also loses -DNDEBUG, -fwrapv and -O3. Nothing tells: it builds, and works, with all the assertions
# of Python's headers in it. CPPFLAGS is added by both versions.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
unset CFLAGS CPPFLAGS
python3 -m venv venv
cat > probe.c <<'C'
#include <Python.h>
#if defined(NDEBUG) && defined(__OPTIMIZE__)
const char built[] = "built as: optimised";
#elif !defined(NDEBUG) && !defined(__OPTIMIZE__)
const char built[] = "built as: unoptimised, with assertions";
#endif
C
echo 'import setuptools; setuptools.setup(name="probe", ext_modules=[setuptools.Extension("probe", ["probe.c"])])' > setup.py

for version in 75.1.0 80.9.0; do
  venv/bin/pip install --quiet --disable-pip-version-check "setuptools==$version"
  for variable in CFLAGS CPPFLAGS; do
    env "$variable=-Wno-comment" venv/bin/python setup.py --quiet build_ext --inplace --force
    echo "$version $variable $(grep --text --only-matching 'built as: [a-z, ]*' probe*.so | head -1)"
  done
done | tee seen
diff - seen <<'SEEN'
75.1.0 CFLAGS built as: optimised
75.1.0 CPPFLAGS built as: optimised
80.9.0 CFLAGS built as: unoptimised, with assertions
80.9.0 CPPFLAGS built as: optimised
SEEN
