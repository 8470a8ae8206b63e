#!/usr/bin/env bash
# Reading pg_publication_tables waits for a lock on a published table.
#
# One would guess that this view only reads the catalog, like pg_tables. In PostgreSQL 18.6 it waits while a
# migration holds a published table, even if the query asks about another one. A consumer of the change stream that
# polls its publication must read pg_publication_rel instead.
set -euo pipefail
dir=$(mktemp -d)
chmod 777 "$dir" && cd "$dir"
as=(); if [ "$(id -u)" = 0 ]; then as=(runuser -u nobody --); fi
trap '"${as[@]}" pg/bin/pg_ctl -s -D data -m immediate stop || true; rm -rf "$dir"' EXIT
micromamba create --yes --quiet --prefix "$dir/pg" --channel conda-forge postgresql=18.6
"${as[@]}" pg/bin/initdb -N -A trust -U postgres data > /dev/null
"${as[@]}" pg/bin/pg_ctl -s -D data -l log -o "-h '' -k $dir --wal_level=logical --max_prepared_transactions=1" start
sql() { PGOPTIONS="-c lock_timeout=500" pg/bin/psql -qAt -h "$dir" -U postgres -c "$1" 2>&1 || true; }

sql "CREATE TABLE a (); CREATE TABLE b (); CREATE PUBLICATION p FOR TABLE a, b"
sql "BEGIN; ALTER TABLE a ADD x int; PREPARE TRANSACTION 'migration'"
for view in pg_tables pg_publication_tables; do
  result=$(sql "SELECT tablename FROM $view WHERE tablename = 'b'")
  echo "$view: $result"
done
[[ $result = *"lock timeout"* ]]
