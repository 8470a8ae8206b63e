#!/usr/bin/env bash
# Two objects get each other's results from a cached method.
#
# One would guess that `cache_on_arguments` on a method tells objects apart, as functools.cache does, or refuses
# them. In dogpile.cache 1.5.0 the key consists of the module, the method's name and the arguments without `self`.
# So the first customer's total is also the second one's. Give the region a `function_key_generator` that adds
# the object's id in the database, or cache a function that takes it as an argument.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check dogpile.cache==1.5.0

"$dir/bin/python" - <<'PY'
import functools

from dogpile.cache import make_region

region = make_region().configure("dogpile.cache.memory")


class Customer:
    def __init__(self, name, orders):
        self.name = name
        self.orders = orders

    @region.cache_on_arguments()
    def total(self):
        return sum(self.orders)

    @functools.cache
    def total_by_functools(self):
        return sum(self.orders)


ada, bob = Customer("Ada", [10, 20]), Customer("Bob", [500])
for customer in (ada, bob):
    print(f"{customer.name}: dogpile {customer.total()}, functools {customer.total_by_functools()}")
assert (ada.total(), bob.total()) == (30, 30)
assert (ada.total_by_functools(), bob.total_by_functools()) == (30, 500)
PY
