#!/usr/bin/env bash
# A price of 19.99 is not below 20.
#
# One would guess that a number in JSON is compared as that number. DuckDB 2.0.1 casts it to the type of the
# other side, and the cast to an integer rounds. Writing 20.0 does not help: that is a decimal with one
# fractional digit. A filter on a nested field returns wrong rows without an error, unless the field is cast.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check duckdb==2.0.1

venv/bin/python - <<'PY'
import duckdb

db = duckdb.connect()
db.execute("""CREATE TABLE t AS SELECT '{"price": 19.99}'::JSON AS item""")
seen = []
for test in ("item.price = 20", "item.price < 20", "item.price < 20.0", "item.price::DOUBLE < 20"):
    seen += db.execute(f"SELECT {test} FROM t").fetchall()[0]
    print(f"{test:24} {seen[-1]}")
assert seen == [True, False, False, True]
PY
