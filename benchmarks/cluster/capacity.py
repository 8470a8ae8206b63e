"""The capacity of a core: what three nodes serve to 200 workers, beside Valkey Cluster and another build.

    python -m benchmarks capacity [--other BUILD] [--callers client,stubs] [--no-latency]

Each worker has its own connections and one call in flight, as the processes of a web site have, so no client
can batch. There are mutual TLS, rights, metrics, two copies, and 20,000 keys of 2 kB, chosen by Zipf's law.
The systems take turns on core 0; the generator and the idle systems have core 1. Needs Linux and Go.

    client        our protocol, to the key's primary
    stubs         unary Get and Set with grpc-go's headers, to any node
    redis         GET and SET, to any node
    redis-routed  the same to the key's primary, which no Redis client can do: it shows the cost of the hop
    valkey        three primaries with a replica each, for which they do not wait
    valkey-wait   the same with WAIT 1 after each SET, which is the promise that our writes make

Rates are calls for a second of all servers' CPU time at saturation, and ratios the medians of the rounds'.
If `busy` is below 0.9, the servers were not saturated, and the rate is too low. The last column is the
highest rate of Poisson arrivals with a p99 under 5 ms; it rests on a few turns of a second, and is rough.
The generator writes the protocols' bytes itself, because on one core any client library is slower than the
servers; --libraries uses clients/go, grpc-go and go-redis instead. A wrong response ends the run.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness.go import build_loader
from benchmarks.harness.production import HOST, Ours, Setting, System, Valkey, make_credentials, wait_until
from benchmarks.harness.turns import print_header, print_row

MIXES = {"reads": 0.0, "mixed": 1 / 11, "writes": 1.0}
"""The share of writes."""
CALLERS = {
    "client": {"Protocol": "exchange", "Routing": "ring"},
    "stubs": {"Protocol": "unary", "Routing": "none"},
    "redis": {"Protocol": "resp", "Routing": "none"},
    "redis-routed": {"Protocol": "resp", "Routing": "ring"},
    "valkey": {"Protocol": "resp", "Routing": "slots", "Password": "example"},
    "valkey-wait": {"Protocol": "resp", "Routing": "slots", "Password": "example", "Wait": True},
}
SETTING = Setting(value_bytes=2_048, nodes=3, tls=True, rules=True, metrics=True)
KEYS = 20_000
P99_MS = 5
RECONNECT_SECONDS = 45
"""Nodes close the connections of stubs after a minute."""


class Turn(NamedTuple):
    per_cpu_second: float
    per_second: float
    busy: float
    p99_ms: float


class Load(ExitStack):
    """A generator with its connections."""

    def __init__(self, system: System, caller: str, generator: Path, *, libraries: bool = False) -> None:
        super().__init__()
        self.system, self.began = system, time.monotonic()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process = self.enter_context(subprocess.Popen(["taskset", "-c", "1", generator], **pipes))
        self.callback(self._process.kill)
        port = system.port + 50 * caller.startswith("redis")
        setup = {
            "Addresses": [f"{HOST}:{port + n}" for n in range(SETTING.nodes)],
            "Folder": str(system.folder),
        }
        setup |= {"Workers": 200, "Keys": KEYS, "ValueBytes": system.setting.value_bytes, "Copies": 2}
        print(json.dumps(setup | CALLERS[caller] | {"Libraries": libraries}), file=self._process.stdin)
        self.run(Seconds=0.3, Writes=0.3)

    def run(self, **turn: object) -> dict:
        """Takes a `turn`, and returns a `result`, of go_load/capacity/main.go."""
        self._move_servers_to(0)
        print(json.dumps(turn | {"Spin": True}), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        self._move_servers_to(
            1
        )  # An idle node takes a few percent of a core, which the next system would lack.
        if not line:
            raise RuntimeError("the generator has failed")
        return json.loads(line)

    def _move_servers_to(self, core: int) -> None:
        for pid in self.system.pids:
            os.sched_setaffinity(pid, {core})

    def measure(self, mix: str, seconds: float, rate: float = 0) -> Turn:
        before = sum(self.system.cpu_seconds())
        done = self.run(Seconds=seconds, Writes=MIXES[mix], Rate=rate)
        time.sleep(0.03)  # Valkey's replicas may still be at work.
        cpu, calls = sum(self.system.cpu_seconds()) - before, done["Reads"] + done["Writes"]
        if done["Wrong"] or (isinstance(self.system, Valkey) and not has_all_copies(self.system)):
            raise RuntimeError(done["FirstWrong"] or "Valkey's replicas are behind")
        return Turn(calls / cpu, calls / done["Seconds"], cpu / done["Seconds"], done["P99"])

    def rate_within_p99(self, mix: str, saturated: float) -> float:
        """Bisects between no load and saturation. A rate that fails narrowly is tried once more."""
        low, high = 0.0, saturated
        for _ in range(5):
            rate = (low + high) / 2
            turn = self.measure(mix, 1.2, rate)
            if P99_MS < turn.p99_ms < 3 * P99_MS:
                turn = self.measure(mix, 1.2, rate)
            low, high = (
                (rate, high) if turn.p99_ms <= P99_MS and turn.per_second > 0.9 * rate else (low, rate)
            )
        return low


def has_all_copies(valkey: Valkey) -> bool:
    """Whether each replica has all but the last few bytes, such as a ping."""
    offsets = [server.info("replication")["master_repl_offset"] for server in valkey.servers]
    return all(offsets[n] - offsets[SETTING.nodes + n] < 1_000 for n in range(SETTING.nodes))


def start(system: Ours | Valkey, generator: Path) -> None:
    system.start()
    system.wait()
    with Load(system, "valkey" if isinstance(system, Valkey) else "client", generator) as load:
        wait_until(lambda: not load.run(Fill=True)["Wrong"], "writes have too few copies")


def ratio(ours: list[Turn], theirs: list[Turn] | None) -> str:
    if theirs is None:
        return ""
    return f"{median(a.per_cpu_second / b.per_cpu_second for a, b in zip(ours, theirs, strict=True)):.2f}"


def compare(systems: dict[str, Ours | Valkey], generator: Path, options: argparse.Namespace) -> None:
    sides = [
        (name, caller)
        for caller, name in product(options.callers.split(","), systems)
        if caller.startswith("valkey") == (name == "Valkey")
        and not (options.libraries and caller in ("valkey-wait", "redis-routed"))
    ]
    mixes = options.mixes.split(",")
    turns: dict[tuple[str, str, str], list[Turn]] = defaultdict(list)
    with ExitStack() as stack:
        loads: dict[tuple[str, str], Load] = {}
        for _, mix, (name, caller) in product(range(options.rounds), mixes, sides):
            load = loads.get((name, caller))
            if load is None or (caller == "stubs" and time.monotonic() > load.began + RECONNECT_SECONDS):
                if load is not None:
                    load.close()
                load = Load(systems[name], caller, generator, libraries=options.libraries)
                loads[name, caller] = stack.enter_context(load)
            turns[name, caller, mix].append(load.measure(mix, options.seconds))
    columns = (
        "calls a CPU second",
        "to Valkey",
        "to the other build",
        "busy",
        f"calls a second within {P99_MS} ms",
    )
    print_header("Capacity", "servers", "caller", "mix", *columns)
    for (name, caller), mix in product(sides, mixes):
        own, within = turns[name, caller, mix], ""
        middle = Turn(*map(median, zip(*own, strict=True)))
        if mix == "mixed" and not (options.no_latency or options.libraries):
            with Load(systems[name], caller, generator) as load:
                within = f"{load.rate_within_p99(mix, middle.per_second):,.0f}"
        ratios = (ratio(own, turns.get((*other, mix))) for other in (("Valkey", "valkey"), ("other", caller)))
        print_row(name, caller, mix, f"{middle.per_cpu_second:,.0f}", *ratios, f"{middle.busy:.2f}", within)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--other-python", default=sys.executable, help="the Python that it was built for")
    parser.add_argument("--callers", default="client,stubs,redis,valkey,valkey-wait")
    parser.add_argument("--mixes", default=",".join(MIXES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.6, help="of a turn")
    parser.add_argument("--no-latency", action="store_true")
    parser.add_argument("--libraries", action="store_true")
    parser.add_argument("--port", type=int, default=24_000, help="the first of 450")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        make_credentials(folder)
        generator = build_loader(folder, "./capacity")
        systems: dict[str, Ours | Valkey] = {"ours": Ours(SETTING, folder, options.port)}
        if options.other:
            other = systems["other"] = Ours(SETTING, folder, options.port + 150)
            other.program = (
                "env",
                f"PYTHONPATH={options.other.resolve()}",
                options.other_python,
                *Ours.program[1:],
            )
        if "valkey" in options.callers:
            systems["Valkey"] = Valkey(SETTING, folder, options.port + 300)
        for system in systems.values():
            start(stack.enter_context(system), generator)
        compare(systems, generator, options)


if __name__ == "__main__":
    main()
