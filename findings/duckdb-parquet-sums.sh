#!/usr/bin/env bash
# A sum of integers changes when it is saved.
#
# One would guess that Parquet keeps an integer that fits into 64 bits. In DuckDB 2.0.1 every sum of integers
# is a HUGEINT, which is written as DOUBLE without a warning. Above 2^53, as in totals of bytes or
# nanoseconds, the file has another number than the query. A cast to DECIMAL(38,0) keeps it.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check duckdb==2.0.1

venv/bin/python - <<'PY'
import duckdb

db = duckdb.connect()
query = f"SELECT sum({2**53 + 1}::BIGINT)"
db.execute(f"COPY ({query}) TO 'sum.parquet'")
[(computed,)], [(saved,)] = db.execute(query).fetchall(), db.execute("FROM 'sum.parquet'").fetchall()
print(f"computed {computed}, saved {saved}")
assert (computed, saved) == (2**53 + 1, 2.0**53)
PY
