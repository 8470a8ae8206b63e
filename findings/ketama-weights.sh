#!/usr/bin/env bash
# With weights, a new node moves keys between the old ones.
#
# Consistent hashing is chosen because a new node only takes keys, and the others keep the rest. One would
# guess that this holds for nodes of different weights too. In a ketama ring, here that of uhashring 2.5, a
# node's number of points depends on the sum of all weights and is rounded down, so that a fourth node changes
# it for the other three: nearly a third of the keys that move go from one old node to another, and are missed
# there for nothing. A ring with weights should give each node its points whoever else is there.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check uhashring==2.5

"$dir/bin/python" - <<'PY'
from uhashring import HashRing

KEYS = [f"user:{i}" for i in range(20_000)]


def moved(weights, **options):
    nodes = {name: {"weight": weight} for name, weight in weights.items()}
    before = HashRing(nodes=dict(nodes), **options)
    after = HashRing(nodes=nodes | {"new": {"weight": 1}}, **options)
    moves = [(before.get_node(key), after.get_node(key)) for key in KEYS]
    return {
        "to the new node": sum(now == "new" for was, now in moves),
        "between old nodes": sum(was != now != "new" for was, now in moves),
    }


equal = moved({"a": 1, "b": 1, "c": 1}, hash_fn="ketama")
weighted = moved({"a": 1, "b": 2, "c": 3}, hash_fn="ketama")
other = moved({"a": 1, "b": 2, "c": 3})
print(f"of {len(KEYS)} keys move, when a node joins")
print("  a ketama ring of equal nodes:   ", equal)
print("  a ketama ring of weights 1, 2, 3:", weighted)
print("  uhashring's own ring, 1, 2, 3:  ", other)
assert equal["between old nodes"] == other["between old nodes"] == 0
assert weighted["between old nodes"] > len(KEYS) // 20
PY
