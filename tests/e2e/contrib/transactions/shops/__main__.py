import json
import sys
from collections import defaultdict
from functools import partial
from importlib import import_module
from itertools import product
from uuid import uuid4

from tests.e2e.contrib.transactions.shops.waves import USERS, WRITES, Wave

CROWDS = (USERS, 2), (1, USERS)
"""The sizes of the waves that follow a deletion: many requests miss at once, or one that comes first."""

module = import_module(f"{__package__}.{sys.argv[1]}_shop")
shop = module.Shop(*sys.argv[2:])
keys = {each: uuid4().hex for each in product(module.CALLS, WRITES, CROWDS)}
queries = defaultdict(lambda: defaultdict(list))
"""By the kind of request and the store, those after each deletion."""


def delete_all(store):
    for (call, _, _), key in keys.items():
        shop.delete(store, call, key)


def visit_all(store):
    for (call, write, sizes), key in keys.items():
        request = partial(shop.request, store, call, write, key)
        queries[f"{call}, write: {write}"][store].append(sum(Wave(size).send(request) for size in sizes))


for _ in range(2):
    # A node refuses the fill of a transaction that may have begun before the deletion, and a busy machine
    # widens that doubt. With Redis's requests in between, there is none.
    delete_all("ours")
    delete_all("redis")
    visit_all("redis")
    visit_all("ours")
call = module.CALLS[0]
request = partial(shop.request, "ours", call, "none", key := keys[call, "none", CROWDS[0]])
overtaken = [Wave(USERS).send(request, partial(shop.delete, "ours", call, key)) for _ in range(3)]
print(json.dumps({"queries": queries, "overtaken": overtaken}))
