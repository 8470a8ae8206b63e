import json
import sqlite3
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from itertools import chain
from multiprocessing import get_context

from tests.e2e.contrib.transactions.databases import vendor_of
from tests.e2e.contrib.transactions.random_requests.application import Application, replay
from tests.e2e.contrib.transactions.random_requests.examples import EXAMPLES
from tests.e2e.contrib.transactions.random_requests.programs import generate, repaired, setups
from tests.e2e.contrib.transactions.random_requests.requests import part_of
from tests.e2e.contrib.transactions.random_requests.run import Run

FRAMEWORK, NODE, URL, _ = ARGUMENTS = tuple(sys.argv[1:5])
FIRST_SEED, COUNT = map(int, sys.argv[5:])
VENDOR = vendor_of(URL)


def perform(setup, steps):
    run = Run(application, cache_of(setup), setup)
    with application.statements.recording() as statements:
        run.perform(steps)
    expected = without_cache.submit(replay, ARGUMENTS, setup, run.calls).result()
    run.events["statement compared"] = sum(map(len, expected))
    if statements != expected:
        got, wanted = Counter(chain(*statements)), Counter(chain(*expected))
        run.faults["statements"] = (
            f"the application's connections also get {list(got - wanted)}, and lack {list(wanted - got)}"
            if got != wanted
            else f"the application's connections get {statements} instead of {expected}"
        )
    return run


def check(name, setup, steps, group):
    """Of each group's faults of one kind, only the first is going to be shortened."""
    run = perform(setup, steps)
    for kind, fault in run.faults.items():
        failures[group, kind].append((name, setup, steps, fault))
    return run


def shortest(setup, steps, kind, fault):
    """Leaves out ever smaller parts of the program, as long as it keeps that kind of fault."""
    for size in 16, 8, 4, 2, 1, 1:
        for start in reversed(range(0, len(steps), size)):
            shorter = repaired(setup, steps[:start] + steps[start + size :])
            if len(shorter) < len(steps) and (found := perform(setup, shorter).faults.get(kind)):
                steps, fault = shorter, found
    return "\n".join([fault, *(f"{number:4} {step}" for number, step in enumerate(steps, 1))])


def described(kind, cases):
    _, setup, steps, fault = cases[0]
    names = ", ".join(dict.fromkeys(name for name, *_ in cases))
    return f"{kind}: {names}\nThe first, shortened, with {setup}: {shortest(setup, steps, kind, fault)}"


if VENDOR == "sqlite":
    with closing(sqlite3.connect(URL.removeprefix("sqlite:///"))) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
application = Application(*ARGUMENTS)
cache_of = part_of(FRAMEWORK, "caches").connect(NODE)
events, failures = defaultdict(Counter), defaultdict(list)
with ProcessPoolExecutor(1, get_context("spawn")) as without_cache:
    for setup in setups(FRAMEWORK, VENDOR):
        for name, steps in EXAMPLES.get(setup.cache, {}).items():
            check(name, setup, repaired(setup, steps), group=name)
    for seed in range(FIRST_SEED, FIRST_SEED + COUNT):
        setup, steps = generate(FRAMEWORK, VENDOR, seed)
        events[setup.cache] += check(f"seed {seed}", setup, steps, group=setup.cache).events
    faults = [described(kind, cases) for (_, kind), cases in failures.items()]
print(json.dumps({"faults": faults, "events": events}))
