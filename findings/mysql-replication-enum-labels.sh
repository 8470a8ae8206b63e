#!/usr/bin/env bash
# An ENUM that changes its label on the way through the binary log.
#
# One would guess that mysql-replication decodes a label with its column's character set, as it does a VARCHAR.
# Version 1.0.17 takes each label for UTF-8, and replaces one that is not with the empty string, without an error.
# So in a latin1 table, 'süß' arrives as '', which is also MySQL's value for an invalid label.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2> /dev/null || true; wait 2> /dev/null; rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile mysql-replication==1.0.17
micromamba create --yes --quiet --prefix "$dir/mysql" --channel conda-forge mysql-server=9.6.0
server=("$dir/mysql/bin/mysqld" --no-defaults --datadir="$dir/data" --user="$(id -un)" --log-error="$dir/log")
"${server[@]}" --initialize-insecure
"${server[@]}" --skip-networking --mysqlx=OFF --socket="$dir/socket" --binlog-row-metadata=FULL &
until test -S "$dir/socket"; do kill -0 $!; sleep 0.1; done

"$dir/venv/bin/python" - "$dir/socket" <<'PY'
import sys

import pymysql
from pymysqlreplication import BinLogStreamReader
from pymysqlreplication.row_event import WriteRowsEvent

settings = {"unix_socket": sys.argv[1], "user": "root"}
cursor = pymysql.connect(**settings, autocommit=True).cursor()
cursor.execute("CREATE DATABASE shop CHARACTER SET latin1")
cursor.execute("CREATE TABLE shop.wines (name varchar(9), taste enum('herb', 'süß'))")
cursor.execute("INSERT INTO shop.wines VALUES ('süß', 'süß')")
cursor.execute("SELECT * FROM shop.wines")
selected = cursor.fetchone()
stream = BinLogStreamReader(settings, server_id=2, only_events=[WriteRowsEvent], only_schemas=["shop"])
[streamed] = [tuple(row["values"].values()) for event in stream for row in event.rows]
print(f"selected: {selected}")
print(f"streamed: {streamed}")
assert (selected, streamed) == (("süß", "süß"), ("süß", ""))
PY
