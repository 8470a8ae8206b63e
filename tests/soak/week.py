"""An operator's week, and what must be true after each of its steps."""

import json
import os
import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

from cacheservice.testing import wait_until
from tests.e2e.deploy.rendering import Tool
from tests.e2e.processes import PATIENT_VARIABLES
from tests.soak.applications import Applications
from tests.soak.release import NAME, WAIT_SECONDS, Release
from tests.soak.users import Catalog, Customer, Reader

FLUSH_SECONDS = 3
MIN_WEEKS_FOR_TREND = 9
MAX_GROWTH = 0.05
"""Of a program's memory, from the second third of the weeks to the last. The first third warms up."""


class Soak:
    """The cluster, the applications and their users. `faults` lists all that went wrong."""

    def __init__(self, stack: ExitStack, folder: Path, tool: Tool, *, is_patient: bool) -> None:
        """Starts everything, with its files and logs in `folder`, and fills the cache. `stack` ends it.

        If it `is_patient`, nodes and clients get timeouts that are long enough for a busy machine.
        """
        if is_patient:
            stack.enter_context(patch.dict(os.environ, PATIENT_VARIABLES))
        helm_flags = ("--set", "settings.default_timeout_seconds=30") if is_patient else ()
        self.faults: list[str] = []
        self.weeks = 0
        self.memory: defaultdict[str, list[float]] = defaultdict(list)
        """By program, its median MiB in each week."""
        self._step = "install"
        self._release = release = Release(stack, folder / "pods", tool, helm_flags)
        self._site = site = Applications(stack, folder / "site", release, self.complain)
        self._expect_status()
        self._customer = Customer(site, self.complain)
        self._catalog = Catalog(site, self.complain, stack, release)
        self._users = (Reader(site, self.complain), self._customer, self._catalog)
        self._fill()
        self._log("done")
        for user in self._users:
            stack.enter_context(user.acting())
        self._customer.wait_served(Customer.SESSIONS)
        owners = json.loads(release.run("ring", "--key", "@db15:celery", "--json"))["owners"]
        self._victims = [int(each.rpartition("-")[2]) for each in owners]
        """The pods that crash in turn: the queues' primary and replica."""
        [self._elder] = release.pods.keys() - self._victims
        """This pod is replaced only in the first week, because a restart would hide a leak."""

    @property
    def counts(self) -> Counter[str]:
        """What the users have seen."""
        return sum((Counter(dict(user.counts)) for user in self._users), Counter())

    def run_week(self) -> None:
        """Raises AssertionError or TimeoutError if a step cannot be finished."""
        self.weeks += 1
        steps: list[Callable[[], None]] = [
            *(self.roll, self.scale_up, self.scale_down, self.crash, self.renew_certificates),
            *(self.back_up, self.restore, self.flush_gradually, self.run_weekly_jobs),
        ]
        samples: defaultdict[str, list[float]] = defaultdict(list)
        for step in steps:
            began, self._step = time.monotonic(), step.__name__.replace("_", " ")
            step()
            self._site.revive()
            self._expect_status()
            for user in self._users:
                user.wait_served(2)
                user.attempt(user.review)
            self._fill()
            elder = self._release.pods[self._elder].process.pid
            for name, pids in {"oldest node": [elder], **self._site.processes()}.items():
                samples[name].append(sum(map(_resident_mib, pids)))
            self._log(f"done in {time.monotonic() - began:.0f} s")
        self._step = "end"
        for name, sizes in samples.items():
            self.memory[name].append(median(sizes))
        self._log("MiB of " + ", ".join(f"{name} {sizes[-1]:.1f}" for name, sizes in self.memory.items()))

    def conclude(self) -> None:
        """Adds the faults that only the whole run shows."""
        for error in self._release.logged(r"(?m)^(?:\S+ ){1,2}(?:ERROR|CRITICAL) .*|^Traceback .*"):
            self.complain(error)
        # A node stays level by evicting its entries, which would hide a leak.
        for line in self._release.logged("entries give up 100 %.*") if self.weeks > 1 else ():
            self.complain(line)
        for name, sizes in self.memory.items():
            if len(sizes) >= MIN_WEEKS_FOR_TREND and (share := growth(sizes)) > MAX_GROWTH:
                self.complain(f"the memory of {name} has grown by {share:.1%}")

    def roll(self) -> None:
        self._release.roll(self._release.pods if self.weeks == 1 else self._victims)

    def scale_up(self) -> None:
        self._release.scale(self._release.replicas + (1 if self.weeks % 2 else 2))

    def scale_down(self) -> None:
        self._release.scale(self._release.replicas)

    def crash(self) -> None:
        """Requests may fail until `status` says that all keys are served, and connections are replaced."""
        ordinal = self._victims[(self.weeks - 1) % len(self._victims)]
        for user in self._users:
            user.expects_errors = True
        with self._customer.in_crash():
            self._release.crash(ordinal)
            self._expect_status(down=f"{NAME}-{ordinal}")
            for user in self._users:
                user.wait_served(4)
                with user.lock:
                    user.expects_errors = False
                user.attempt(user.review)
            self._release.start([ordinal])

    def renew_certificates(self) -> None:
        self._release.issue_certificates()
        wait_until(self._release.presents_current_certificate, "the pods have the certificate", WAIT_SECONDS)
        self._catalog.reconnect()

    def back_up(self) -> None:
        self._release.run("restore", "--check", "-", stdin=self._release.run("backup", "-"))

    def restore(self) -> None:
        """Undoes a mistaken flush. The users wait, because a restore would also undo their later writes."""
        with self._closed():
            backup = self._release.run("backup", "-")
            self._release.run("flush", "--cluster-id", self._release.cluster_id, "--all-namespaces")
            assert self._customer.has_no_sessions(), "sessions have outlasted the flush"
            # A full cache has entries with a single copy, so its backup does not quite fit with two.
            self._release.run("restore", "-", stdin=backup, tolerated=b"the nodes evicted")

    def flush_gradually(self) -> None:
        with self._catalog.new_price_list():
            for prefix in ("django:", "price:"):
                self._release.run("invalidate", "--prefix", prefix, "--over", f"{FLUSH_SECONDS}s")
            time.sleep(FLUSH_SECONDS + 1)

    def run_weekly_jobs(self) -> None:
        self._customer.collect()

    def make_mistakes(self) -> None:
        """Forgets an invalidation, and flushes without a restore, to show that the users would complain."""
        self._step = "mistakes"
        with self._closed():
            self._catalog.attempt(self._catalog.review)
            with self._catalog.new_price_list():
                pass
            self._catalog.attempt(self._catalog.review)
            self._release.run("flush", "--cluster-id", self._release.cluster_id, "--all-namespaces")
            self._customer.attempt(self._customer.review)

    @contextmanager
    def _closed(self) -> Iterator[None]:
        with ExitStack() as stack:
            for user in self._users:
                stack.enter_context(user.lock)
            yield

    def _fill(self) -> None:
        def add_more() -> bool:
            if self._release.is_full():
                return True
            self._catalog.attempt(lambda: self._catalog.add_images(200))
            return False

        wait_until(add_more, "the cache is full", WAIT_SECONDS)

    def _expect_status(self, down: str = "") -> None:
        """Waits until `status` describes the cluster as it is, in which only the pod `down` is missing.

        Until then it may lag, but must neither overlook that pod, nor miss one that was removed in order.
        """
        running = sorted(pod.node_id for pod in self._release.pods.values())
        expected = {
            "nodes": running,
            "silent": [down] if down else [],
            "keys": {"default": "all", "journaled": "all"},
            "warnings": [f"{down} does not respond"] if down else [],
        }
        earlier: list[Any] = []

        def is_true() -> bool:
            status = self._release.status()
            said = {
                "nodes": status["nodes"],
                "silent": status["silent"],
                "keys": {kind: each["served"] for kind, each in status["keys"].items()},
                "warnings": [each["reason"] for each in status["warnings"]],
            }
            if said != expected and said not in earlier:
                earlier.append(said)
                is_false = set(said["silent"]).difference(running) != set(expected["silent"])
                (self.complain if is_false else self._log)(f"status says {said}")
            # While entries still move, the next step would be a second fault.
            is_settled = said == expected and status["handoff"] is None
            if not is_settled:
                time.sleep(1)  # Each call starts a process.
            return is_settled

        wait_until(is_true, f"status says {expected}", WAIT_SECONDS)

    def _log(self, text: str) -> None:
        print(f"{time.strftime('%T')} week {self.weeks}, {self._step}: {text}", flush=True)

    def complain(self, text: str) -> None:
        """Records a fault."""
        text = " ".join(text.split())
        self.faults.append(f"week {self.weeks}, {self._step}: {text}")
        self._log(f"FAULT: {text}")


def growth(sizes: Sequence[float]) -> float:
    """Returns the fraction by which the median of the last third exceeds that of the third before it."""
    third = len(sizes) // 3
    return median(sizes[-third:]) / median(sizes[-2 * third : -third]) - 1


def _resident_mib(pid: int) -> float:
    """Without mapped files, which the kernel drops and reads again as it likes."""
    [kib] = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kib) / 1024
