#!/usr/bin/env bash
# Writing a string to a cache makes the string larger.
#
# One would guess that serialising an object leaves it as it is. In CPython pickle, sqlite3, msgspec 0.22.0,
# orjson 3.13.0 and protobuf 7.37.0 ask a string for its UTF-8 form, and unless it is pure ASCII it keeps that
# copy for as long as it lives: Latin text with accents takes up to three times its memory, and nobody sees
# why. `str.encode` and `json` leave nothing. A cache in the process that weighs its entries when they come in
# counts them too light once they have been saved: weigh them afterwards, or count the bytes that were
# written.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check msgspec==0.22.0 orjson==3.13.0 protobuf==7.37.0

"$dir/bin/python" - <<'PY'
import json
import pickle
import sqlite3
import sys

import msgspec
import orjson
from google.protobuf.wrappers_pb2 import StringValue

database = sqlite3.connect(":memory:")
writers = {
    "str.encode": str.encode,
    "json": json.dumps,
    "pickle": pickle.dumps,
    "sqlite3": lambda text: database.execute("SELECT length(?)", (text,)).fetchone(),
    "msgspec": msgspec.json.encode,
    "orjson": orjson.dumps,
    "protobuf": lambda text: StringValue(value=text).SerializeToString(),
}
growth = {}
for name, write in writers.items():
    text = "".join(["é", "a"] * 5_000)
    before = sys.getsizeof(text)
    write(text)
    growth[name] = sys.getsizeof(text) / before
    print(f"{name:10} a string of {before:,} bytes has {sys.getsizeof(text):,} afterwards")
assert growth.pop("str.encode") == growth.pop("json") == 1
assert all(factor > 2.4 for factor in growth.values())
PY
