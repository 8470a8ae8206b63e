"""Performs one program, a step at a time, and judges what the cache holds and serves."""

import threading
from collections import Counter
from functools import partial
from queue import SimpleQueue

from cacheservice.testing import wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests.e2e.contrib.transactions.random_requests.caches import version_of
from tests.e2e.contrib.transactions.random_requests.programs import ROWS, WORKERS, Model, Step
from tests.e2e.contrib.transactions.waiting import waits_for_a_load


class Worker:
    """Runs in its thread only while the scheduler waits for it, except during a `join`."""

    def __init__(self, thread, requests):
        self.requests = requests
        self.thread_id = thread.submit(threading.get_ident).result()
        self.seen = set()
        """The rows and versions that its request has had from the database, and so may get again."""
        self.is_paused = False
        self._thread, self._stops, self._resumptions = thread, SimpleQueue(), SimpleQueue()

    @property
    def has_stopped(self):
        return not self._stops.empty()

    def start(self, work):
        self._thread.submit(work).add_done_callback(self._stops.put)

    def pause(self):
        self._stops.put(None)
        self._resumptions.get()

    def resume(self):
        if self.is_paused:  # After a hit, it had no query at which to pause.
            self._resumptions.put(None)
            self.wait()

    def wait(self):
        """Returns when it has paused or finished its step. Raises the step's exception."""
        done = self._stops.get(timeout=DEADLINE_SECONDS)
        self.is_paused = done is None
        if done:
            done.result()


class Run:
    def __init__(self, application, cache, setup):
        self.faults = {}
        """The first of each kind."""
        self.events = Counter()
        """What shows that the cache was in use."""
        self.calls = []
        """All that the application has asked of its framework."""
        self._cache, self._model, self._stored = cache, Model(setup), {}
        self._workers = list(map(Worker, application.threads, application.requests(setup)))

    def perform(self, steps):
        self._alone("reset")
        last_request = [Step(0, "begin"), *(Step(0, "load", row) for row in ROWS), Step(0, "commit")]
        for step in [*steps, *last_request]:
            self._step(step)
        for worker in WORKERS:
            self._alone("close", worker)
        if (rows := self._alone("rows")) != self._model.current:
            self._fault("outcome", f"the database has {rows} instead of {self._model.current}")

    def _alone(self, method, worker=0):
        results = []
        self._workers[worker].start(lambda: results.append(self._call(worker, method)))
        self._workers[worker].wait()
        return results[0]

    def _step(self, step):
        worker, loader = self._workers[step.worker], self._model.loader_of(step.row)
        before = self._model.transactions[step.worker]
        self._model.apply(step)
        if step.action == "resume":
            worker.resume()
        else:
            worker.start(partial(self._act, step))
            if step.action == "join":
                if self._workers[loader].is_paused:
                    wait_until(lambda: worker.has_stopped or waits_for_a_load(worker.thread_id), "a join")
                    self.events["waited for another's load"] += not worker.has_stopped
                self._workers[loader].resume()
            worker.wait()
        is_over = step.action == "close" if self._model.setup.has_sessions else not self._is_busy(step.worker)
        if is_over:
            worker.seen.clear()
        if step.action not in ("begin", "query", "note", "fail", "savepoint"):
            self._look(step, before)

    def _is_busy(self, worker):
        own = self._model.transactions[worker]
        return own.is_open or own.paused

    def _act(self, step):
        worker, action, row, how = step
        try:
            match action:
                case "load" | "join" | "fill" | "add" | "set":
                    self._read(step)
                case "invalidate":
                    self._cache.invalidate(self._workers[worker].requests, row, how)
                case "query":
                    self._query(worker, row, how)
                case "write":
                    self._call(worker, action, row, len(self._model.steps), how)
                case "note":
                    self._call(worker, action, worker)
                case "begin" | "fail":
                    self._call(worker, action, how)
                case _:
                    self._call(worker, action)
        except Exception as error:
            self._fault("exception", repr(error))

    def _call(self, worker, method, *values):
        self.calls.append((worker, method, *values))
        return getattr(self._workers[worker].requests, method)(*values)

    def _query(self, worker, row, how=""):
        value = self._call(worker, "query", row, how)
        self._workers[worker].seen.add((row, version_of(value)))
        return value

    def _read(self, step):
        worker, queries = self._workers[step.worker], []

        def query():
            if step.how == "before its query" and not queries:
                worker.pause()
            queries.append(self._query(step.worker, step.row))
            if step.how == "after its query" and len(queries) == 1:
                worker.pause()
            return queries[-1]

        read = getattr(self._cache, step.action.replace("join", "load"))
        version = version_of(read(worker.requests, step.row, query))
        self.events["hit"] += not queries
        if (step.row, version) not in worker.seen:
            self._judge(step.row, version, f"worker {step.worker} gets")

    def _look(self, step, transaction):
        """Reads as another request would. At the end alone, later deletions would hide most faults."""
        earlier, self._stored = self._stored, self._cache.stored()
        for row, version in self._stored.items():
            self._judge(row, version, "any other request gets")
            if earlier.get(row) != version and transaction.is_open:
                level = "a snapshot" if transaction.is_snapshot else "read committed"
                is_late = step.action == "commit" and transaction.scope.has_written
                self.events["stored by a writer's commit" if is_late else f"stored at {level}"] += 1

    def _judge(self, row, version, who):
        if version not in self._model.committed:
            self._fault("uncommitted", f"{who} version {version} of row {row}, which is not committed")
        elif version != (current := self._model.current[row]) and not self._model.is_owed(row):
            self._fault("replaced", f"{who} version {version} of row {row}, which {current} has replaced")

    def _fault(self, kind, description):
        self.faults.setdefault(kind, f"at step {len(self._model.steps)}, {description}")
