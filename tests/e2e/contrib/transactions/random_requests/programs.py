"""Generates programs for which the guides promise that no wrong row is served, and models their database.

A program is a list of steps of a few workers. Each worker serves one request after the other.
"""

from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

WORKERS, ROWS, LENGTH = range(3), range(6), 90
LEVELS = {
    "postgresql": ("read committed", "repeatable read", "repeatable read by the server's default"),
    "mysql": ("read committed", "repeatable read"),
    "sqlite": ("snapshot",),
}
LEGACY = "legacy"
"""The default of Python's sqlite3, which SQLAlchemy keeps: only a write begins a transaction."""
INVALIDATIONS = {
    "backend": ("delete", "delete_many", "delete_pattern"),
    "client": ("invalidate", "delete", "delete_many", "invalidate_tag", "invalidate_prefix"),
    "session": ("key", "tag"),
    "session without expiry": ("key", "tag"),
}
"""By the cache that a program uses: Django's backend, the client inside Django, or a SessionCache."""
PAUSES = ("", "before its query", "after its query")
WEIGHTS = {
    "begin": 12,
    "query": 2,
    "write": 3,
    "note": 3,
    "fail": 0.7,
    "close": 2,
    "savepoint": 1.5,
    "release": 1,
    "undo": 3,
    "commit": 2,
    "rollback": 1,
    "load": 5,
    "resume": 1,
    "join": 3,
    "invalidate": 0.7,
    "fill": 1.5,
    "add": 1.5,
    "set": 4,
}


class Setup(NamedTuple):
    cache: str
    vendor: str
    level: str

    @property
    def has_sessions(self):
        return self.cache.startswith("session")


class Step(NamedTuple):
    """Some actions need a word:

    note    writes to a table that is not cached
    undo    rolls back to the last savepoint
    fail    runs a statement that fails, and swallows the error
    close   ends a session, and so its request
    load    `get_or_set`, or a cached function. Like `fill` and `add`, it may pause until a `resume`
    join    loads a row for which another worker has paused, which then resumes
    fill    `get`, and after a miss a query and `set`
    """

    worker: int
    action: str
    row: int = 0
    how: str = ""


@dataclass
class Scope:
    """What a rollback to a savepoint restores."""

    has_written: bool = False
    versions: dict[int, int] = field(default_factory=dict)
    owed: set[int] = field(default_factory=set)
    """The rows that it has changed, and has yet to invalidate."""
    invalidated: set[int] = field(default_factory=set)
    """The rows whose deletion is going to be repeated at the end, and so covers later writes too."""
    copied: set[int] = field(default_factory=set)
    """The rows that it has `set`."""


@dataclass
class Transaction:
    is_open: bool = False
    is_snapshot: bool = False
    is_aborted: bool = False
    scope: Scope = field(default_factory=Scope)
    savepoints: list[Scope] = field(default_factory=list)
    locks: set[object] = field(default_factory=set)
    replaced: set[object] = field(default_factory=set)
    """The locks under which others have committed since it began."""
    asked: set[int] = field(default_factory=set)
    """The rows of its plain `get` calls since its last write."""
    paused: Step | None = None


class Model:
    """Follows a program, and says which steps may come next. None of those waits for a lock."""

    def __init__(self, setup):
        self.setup = setup
        self.transactions = [Transaction() for _ in WORKERS]
        self.steps = []
        self.current = dict.fromkeys(ROWS, 0)
        """The committed version of each row. A write's version is the number of its step, from 1."""
        self.committed = {0}
        self._sessions = {}
        """By worker with a session, the rows that it is going to remove when its transaction ends."""

    def is_owed(self, row):
        """Whether a committed change of the row has yet to be invalidated."""
        owed = [each.scope.owed for each in self.transactions if not each.is_open]
        return any(row in each for each in (*owed, *self._sessions.values()))

    def loader_of(self, row):
        paused = (each.paused for each in self.transactions if each.paused)
        return next((step.worker for step in paused if (step.action, step.row) == ("load", row)), None)

    def allows(self, step):
        own, action = self.transactions[step.worker], step.action
        if own.paused or action == "resume":
            return bool(own.paused) and action == "resume"
        if action == "invalidate":
            return True
        if not own.is_open:
            if own.scope.owed:
                return False
            if action == "begin" or self.setup.has_sessions:
                return action == "begin" or (action == "close" and step.worker in self._sessions)
        if own.is_aborted and action not in ("undo", "commit", "rollback"):
            return False
        match action:
            case "query":
                return True
            case "write" | "note":
                return self._can_lock(own, self._lock_of(step))
            case "savepoint":  # Before a write, the legacy mode commits when a savepoint is released.
                return own.is_open and len(own.savepoints) < 2 and self.setup.level != LEGACY
            case "release" | "undo":
                return bool(own.savepoints)
            case "fail":
                return own.is_open
            case "rollback":
                return own.is_open and not own.savepoints
            case "commit":  # A program that has `set` a row and changed it again must correct that first.
                return own.is_open and not own.savepoints and not own.scope.owed & own.scope.copied
            case "load" | "join":
                return (self.loader_of(step.row) is None) == (action == "load")
            case "fill" | "add":  # Until a transaction has written, these race with deletions as on Redis.
                is_old = own.is_snapshot and self._lock_of(step) in own.replaced
                return self.setup.cache == "backend" and (own.scope.has_written or not (step.how or is_old))
            case "set":  # After a `get`, it would be a load, which invalidates nothing.
                return self.setup.cache == "backend" and step.row in own.scope.versions.keys() - own.asked
        return False

    def apply(self, step):
        self.steps.append(step)
        own = self.transactions[step.worker]
        if self.setup.has_sessions:
            self._follow_session(own, step)
        match step.action:
            case "begin":
                is_snapshot = "snapshot" in step.how or self.setup.level not in ("read committed", LEGACY)
                self.transactions[step.worker] = Transaction(is_open=True, is_snapshot=is_snapshot)
            case "write" | "note":
                self._write(own, step)
            case "savepoint":
                own.savepoints.append(deepcopy(own.scope))
            case "release":
                own.savepoints.pop()
            case "undo":
                undone, own.scope, own.is_aborted = own.scope, own.savepoints.pop(), False
                own.scope.invalidated &= undone.invalidated
            case "fail":
                own.is_aborted = self.setup.vendor == "postgresql"
            case "commit":
                self._commit(step.worker)
            case "rollback":
                self.transactions[step.worker] = Transaction()
            case "resume":
                own.paused = None
            case "join":
                self.transactions[self.loader_of(step.row)].paused = None
            case "load" | "fill" | "add" | "set" | "invalidate":
                self._use_cache(own, step)

    def finish(self):
        """Ends all requests in the regular way, and returns the program."""
        for worker in WORKERS:
            ends = [Step(worker, each) for each in ("resume", "release", "undo")]
            how = INVALIDATIONS[self.setup.cache][0]
            while step := next(filter(self.allows, ends), None):
                self.apply(step)
            for row in sorted(self.transactions[worker].scope.owed):
                self.apply(Step(worker, "invalidate", row, how))
            for step in filter(self.allows, [Step(worker, "commit"), Step(worker, "close")]):
                self.apply(step)
        return self.steps

    def _follow_session(self, own, step):
        """Outside a transaction, `invalidate` begins one, for whose end the next `invalidate` waits."""
        due = self._sessions.setdefault(step.worker, set())
        if step.action == "close":
            del self._sessions[step.worker]
        elif step.action in ("commit", "rollback"):
            due.clear()
        elif step.action == "invalidate" and not own.is_open:
            due |= own.scope.owed & {step.row}

    def _lock_of(self, step):
        return "database" if self.setup.vendor == "sqlite" else None if step.action == "note" else step.row

    def _can_lock(self, own, lock):
        is_held = any(lock in each.locks for each in self.transactions if each is not own)
        return lock is None or not (is_held or (own.is_snapshot and lock in own.replaced))

    def _write(self, own, step):
        own.locks.add(self._lock_of(step))
        own.scope.has_written = True
        if step.action == "write":
            own.scope.versions[step.row] = len(self.steps)
            own.scope.owed |= {step.row} - own.scope.invalidated
            own.asked.discard(step.row)
        if not own.is_open:
            self._commit(step.worker)

    def _commit(self, worker):
        """PostgreSQL rolls an aborted transaction back instead, and its program does not notice."""
        ended = self.transactions[worker]
        if not ended.is_aborted:
            self.current |= ended.scope.versions
            self.committed |= set(ended.scope.versions.values())
            for each in self.transactions:
                each.replaced |= ended.locks
        self.transactions[worker] = Transaction(scope=Scope(owed=ended.scope.owed))

    def _use_cache(self, own, step):
        scope, row = own.scope, step.row
        if step.action == "invalidate":
            scope.owed.discard(row)
            scope.copied.discard(row)
            scope.invalidated |= {row} if own.is_open else set()
            return
        own.paused = step if step.how else None
        if step.action != "load":  # A later value of the program's own replaces its deletion.
            scope.invalidated.discard(row)
        if step.action == "fill":
            own.asked.add(row)
        if step.action == "set":
            scope.owed.discard(row)
            scope.copied.add(row)


def setups(framework, vendor):
    caches = [each for each in INVALIDATIONS if each.startswith("session") == (framework == "sqlalchemy")]
    levels = LEVELS[vendor] + ((LEGACY,) if (framework, vendor) == ("sqlalchemy", "sqlite") else ())
    return [Setup(cache, vendor, level) for level in levels for cache in caches]


def generate(framework, vendor, seed):
    """Returns a setup and a program. Consecutive seeds take the setups in turn."""
    choices = setups(framework, vendor)
    model, random = Model(choices[seed % len(choices)]), Random(f"{framework} {vendor} {seed}")
    # A program without some of the actions gets further with the others.
    weights = {action: weight * random.choice([0.2, 1, 1, 2]) for action, weight in WEIGHTS.items()}
    while len(model.steps) < LENGTH:
        # Turns of several steps let a whole request pass between two steps of another one.
        [worker] = random.choices(WORKERS, [1 if each.paused else 3 for each in model.transactions])
        for _ in range(random.choice([1, 2, 4, 6])):
            model.apply(step := _next_step(model, worker, weights, random))
            if step.how in PAUSES[1:]:
                break
    return model.setup, model.finish()


def _next_step(model, worker, weights, random):
    """Prefers what makes a race: reads of rows that have just changed, and changes of those being read."""
    own, others = model.transactions[worker], model.transactions[:worker] + model.transactions[worker + 1 :]
    # The row in demand moves on, because one that is cached already gives nothing but hits.
    rows = [len(model.steps) * len(ROWS) // LENGTH % len(ROWS), *own.scope.versions]
    rows += [each.paused.row for each in others if each.paused] * 2
    if own.scope.versions or own.scope.owed:
        weights = weights | {"invalidate": 8} if own.scope.owed else weights | {"commit": 15}
        weights |= {each: 2 * weights[each] for each in ("load", "fill", "add", "set", "undo", "rollback")}
    elif own.scope.has_written:
        rows.append(random.choice(ROWS))
        weights = weights | {"load": 15, "commit": 12}
    elif own.replaced - {None}:
        rows += [max(ROWS, key=model.current.get)] * 4
        weights = weights | {"load": 20}
    elif not any(each.scope.versions for each in others):
        weights = weights | {"write": 15}
    while True:
        [action], row = random.choices(list(weights), list(weights.values())), random.choice(rows)
        if action == "invalidate" and own.scope.owed:
            row = min(own.scope.owed)
        elif action not in ("query", "write", "load", "join", "fill", "add", "set", "invalidate"):
            row = 0
        if model.allows(step := Step(worker, action, row, random.choice(_ways(model.setup, action)))):
            return step


def repaired(setup, steps):
    """Makes a valid program of some steps of another one."""
    model = Model(setup)
    for step in filter(model.allows, steps):
        model.apply(step)
    return model.finish()


def _ways(setup, action):
    match action:
        case "begin" if setup.level == "read committed":
            snapshots = "snapshot by statement", *["snapshot by option"] * setup.has_sessions
            return *["", "with a query"] * 2, *snapshots
        case "begin":
            return "", "with a query", "with a query"
        case "query" if setup.has_sessions:
            return "", "keeps the object", "keeps the object"
        case "write":
            return "object", "update", "sql", *["unflushed"] * setup.has_sessions
        case "fail":
            return "query", "write"
        case "load" | "fill" | "add":
            return PAUSES
        case "invalidate":
            return INVALIDATIONS[setup.cache]
    return ("",)
