"""The capacity of a core: what nodes serve to 200 workers, beside Valkey Cluster and another build.

    python -m benchmarks capacity [--other BUILD] [--callers client,stubs] [--nodes 12] [--no-latency]

Each worker has its own connections and one call in flight, as the processes of a web site have, so no client
can batch. There are mutual TLS, rights, metrics, two copies, and 20,000 keys of 2 kB, chosen by Zipf's law.
The systems take turns on core 0; the generator and the idle systems have core 1. Needs Linux and Go.

    client          our protocol, to the key's primary
    stubs           unary Get and Set with grpc-go's headers and a new, unsampled traceparent, to any node
    stubs-routed    the same to the key's primary
    stubs-untraced  without the traceparent, to any node
    redis           GET and SET, to any node
    redis-routed    the same to the key's primary, which no Redis client can do: it shows the cost of the hop
    valkey          as many primaries as nodes, with a replica each, for which they do not wait
    valkey-wait     the same with WAIT 1 after each SET, which is the promise that our writes make
    valkey-envoy    the same cluster behind Envoy, the peer of forwarded calls; `envoy` must be on the PATH
    bare            as stubs-routed, to grpc-go servers that have only a map, and one copy

Rates are calls for a second of all servers' CPU time at saturation, and ratios the medians of the rounds'.
If `busy` is below 0.9, the servers were not saturated, and the rate is too low. The last column is the
highest rate of Poisson arrivals with a p99 under 5 ms; it rests on a few turns of a second, and is rough.
The generator writes the protocols' bytes itself, because on one core any client library is slower than the
servers; --libraries uses clients/go, grpc-go and go-redis instead. A wrong response ends the run.

A second table has the CPU time of one worker's call, with the servers' background work. With `stubs`, it
also has stubs-routed, and the real grpc-go: with default windows, static ones, and those at the primary.
Idle systems disturb the generator, so with many nodes, measure the p99 of ours in a run of their own.
"""

import argparse
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.cluster.capacity_servers import Bare, Envoy
from benchmarks.harness.go import build_loader
from benchmarks.harness.production import HOST, Ours, Setting, System, Valkey, make_credentials, wait_until
from benchmarks.harness.turns import print_header, print_row

MIXES = {"reads": 0.0, "mixed": 1 / 11, "writes": 1.0}
"""The share of writes."""
STUBS = {"Protocol": "unary", "Routing": "none", "Traced": True}
GRPC_GO = {
    "grpc-go": STUBS | {"Libraries": True},
    "grpc-go-static": STUBS | {"Libraries": True, "Static": True},
    "grpc-go-routed": STUBS | {"Libraries": True, "Static": True, "Routing": "ring"},
}
CALLERS = GRPC_GO | {
    "client": {"Protocol": "exchange", "Routing": "ring"},
    "stubs": STUBS,
    "stubs-routed": STUBS | {"Routing": "ring"},
    "stubs-untraced": STUBS | {"Traced": False},
    "redis": {"Protocol": "resp", "Routing": "none"},
    "redis-routed": {"Protocol": "resp", "Routing": "ring"},
    "valkey": {"Protocol": "resp", "Routing": "slots", "Password": "example"},
    "valkey-wait": {"Protocol": "resp", "Routing": "slots", "Password": "example", "Wait": True},
    "valkey-envoy": {"Protocol": "resp", "Routing": "none"},
    "bare": STUBS | {"Routing": "ring", "Copies": 1},
}
SERVERS = {"valkey": "Valkey", "valkey-wait": "Valkey", "valkey-envoy": "Envoy", "bare": "bare"}
"""Of the callers that do not call our nodes."""
SETTING = Setting(value_bytes=2_048, nodes=3, tls=True, rules=True, metrics=True)
KEYS = 20_000
WORKERS = 200
P99_MS = 5
BISECTIONS = 5
RECONNECT_SECONDS = 45
"""Nodes close the connections of stubs after a minute."""


class Turn(NamedTuple):
    per_cpu_second: float
    per_second: float
    busy: float
    p99_ms: float
    p50_ms: float
    servers_us: float
    """CPU time for a call."""
    caller_us: float
    """CPU time for a call, if the caller is a library."""


Side = tuple[str, str]
"""The name of a system, and a caller."""
Turns = dict[tuple[str, str, str], list[Turn]]
"""Those of all rounds, by side and mix."""


class Load(ExitStack):
    """A generator with its connections. `changes` are to the caller's `setup` of go_load/capacity/main.go."""

    def __init__(
        self, system: System, caller: str, generator: Path, *, workers: int = WORKERS, **changes: object
    ) -> None:
        super().__init__()
        self.system, self._began = system, time.monotonic()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process = self.enter_context(subprocess.Popen(["taskset", "-c", "1", generator], **pipes))
        self.callback(self._process.kill)
        port = system.port + 50 * caller.startswith("redis")
        count = 1 if isinstance(system, Envoy) else system.setting.nodes
        setup = {"Addresses": [f"{HOST}:{port + n}" for n in range(count)], "Folder": str(system.folder)}
        setup |= {"Workers": workers, "Keys": KEYS, "ValueBytes": system.setting.value_bytes, "Copies": 2}
        setup |= CALLERS[caller] | changes
        print(json.dumps(setup), file=self._process.stdin)
        self._expires = setup["Protocol"] == "unary" and isinstance(system, Ours)
        # A connection's first call of each method costs a node as much as several later ones.
        calls = 6 * workers * (count if self._expires and setup["Routing"] == "ring" else 1)
        while calls > 0:
            done = self.run(Seconds=0.3, Writes=0.5)
            calls -= done["Reads"] + done["Writes"]

    def is_old(self) -> bool:
        return self._expires and time.monotonic() > self._began + RECONNECT_SECONDS

    def run(self, **turn: object) -> dict:
        """Takes a `turn`, and returns a `result`, of go_load/capacity/main.go."""
        self._move_servers_to(0)
        print(json.dumps(turn | {"Spin": True}), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        # An idle node takes a few percent of a core, which the next system would lack.
        self._move_servers_to(1)
        if not line:
            raise RuntimeError("the generator has failed")
        return json.loads(line)

    def _move_servers_to(self, core: int) -> None:
        for pid in self.system.pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), {core})

    def measure(self, mix: str, seconds: float, rate: float = 0) -> Turn:
        before = sum(self.system.cpu_seconds())
        done = self.run(Seconds=seconds, Writes=MIXES[mix], Rate=rate)
        time.sleep(0.03)  # Valkey's replicas may still be at work.
        cpu, calls = sum(self.system.cpu_seconds()) - before, done["Reads"] + done["Writes"]
        if done["Wrong"] or (isinstance(self.system, Valkey) and not has_all_copies(self.system)):
            raise RuntimeError(done["FirstWrong"] or "Valkey's replicas are behind")
        took = done["Seconds"]
        costs = (1e6 * spent / calls for spent in (cpu, done["Busy"] * took))
        return Turn(calls / cpu, calls / took, cpu / took, done["P99"], done["P50"], *costs)

    def rate_within_p99(self, mix: str, saturated: float) -> float:
        """Bisects between no load and saturation. A rate that fails narrowly is tried once more."""
        low, high = 0.0, saturated
        for _ in range(BISECTIONS):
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
    count = valkey.setting.nodes
    return all(offsets[n] - offsets[count + n] < 1_000 for n in range(count))


def start(system: Ours | Valkey | Bare, generator: Path) -> None:
    def fill() -> bool:
        caller = {Ours: "stubs-routed", Valkey: "valkey", Envoy: "valkey-envoy", Bare: "bare"}[type(system)]
        with Load(system, caller, generator, workers=32, Traced=False) as load:
            return not load.run(Fill=True)["Wrong"]

    system.start()
    system.wait()
    wait_until(fill, "writes have too few copies")


def sides_of(callers: list[str], of_other_build: list[str]) -> list[Side]:
    """Returns the order of the turns. Two builds follow each other, because the machine's speed drifts."""
    sides = []
    for caller in callers:
        sides.append((SERVERS.get(caller, "ours"), caller))
        if caller in of_other_build and caller not in SERVERS:
            sides.append(("other", caller))
    return sides


def take_turns(
    connect: Callable[..., Load], sides: list[Side], mixes: list[str], options: argparse.Namespace
) -> Turns:
    turns: Turns = defaultdict(list)
    with ExitStack() as stack:
        loads: dict[Side, Load] = {}
        for _, mix, side in product(range(options.rounds), mixes, sides):
            for old in [each for each, load in loads.items() if load.is_old()]:
                loads.pop(old).close()
            if side not in loads:
                loads[side] = stack.enter_context(connect(*side))
            turns[*side, mix].append(loads[side].measure(mix, options.seconds))
    return turns


def middle(turns: list[Turn]) -> Turn:
    return Turn(*map(median, zip(*turns, strict=True)))


def ratios(ours: list[Turn] | None, theirs: list[Turn] | None, field: str = "per_cpu_second") -> list[float]:
    pairs = zip(ours, theirs, strict=True) if ours and theirs else ()
    return [getattr(a, field) / getattr(b, field) for a, b in pairs]


def print_capacity(connect: Callable[..., Load], turns: Turns, *, latency: bool) -> None:
    columns = ("calls a CPU second", "to Valkey", "to the other build", "busy")
    print_header("Capacity", "servers", "caller", "mix", *columns, f"calls a second within {P99_MS} ms")
    for (name, caller, mix), own in turns.items():
        usual, within = middle(own), ""
        if mix == "mixed" and latency:
            with connect(name, caller) as load:
                rate = load.rate_within_p99(mix, usual.per_second)
            within = f"{rate:,.0f}" if rate else f"under {usual.per_second / 2**BISECTIONS:,.0f}"
        others = (
            ratios(own, turns.get((*other, mix))) for other in (("Valkey", "valkey"), ("other", caller))
        )
        cells = (f"{median(each):.2f}" if each else "" for each in others)
        print_row(name, caller, mix, f"{usual.per_cpu_second:,.0f}", *cells, f"{usual.busy:.2f}", within)


def print_lone(turns: Turns) -> None:
    columns = ("servers' CPU", "to the other build", "caller's CPU", "median latency")
    print_header("A lone call, in µs", "servers", "caller", "mix", *columns)
    for (name, caller, mix), own in turns.items():
        usual = middle(own)
        spent = f"{usual.caller_us:.0f}" if caller in GRPC_GO else ""
        to_other = ratios(own, turns.get(("other", caller, mix)), "servers_us")
        cpu = f"{usual.servers_us:.0f}", f"{median(to_other):.2f}" if to_other else ""
        print_row(name, caller, mix, *cpu, spent, f"{1e3 * usual.p50_ms:.0f}")


def print_goals(saturated: Turns, lone: Turns) -> None:
    def builds(mix: str) -> list[float]:
        return ratios(*(saturated.get((name, "stubs", mix)) for name in ("ours", "other")))

    def cost(*callers: str, turns: Turns = lone, field: str = "servers_us") -> list[float]:
        return ratios(*(turns.get(("ours", caller, "reads")) for caller in callers), field)

    def write_cost(turns: Turns) -> list[float]:
        return ratios(*(turns.get((name, "stubs", "writes")) for name in ("ours", "other")), "servers_us")

    windows = ("grpc-go-static", "grpc-go")
    print_header("Goals", "ratio", "median", "range of the rounds", "goal")
    for name, found, goal in (
        ("traced reads a second, to the other build", builds("reads"), "≥ 2 beside 41b6bdbf"),
        ("traced writes a second, to the other build", builds("writes"), "≥ 1.4 beside 41b6bdbf"),
        ("a write's cost, to the other build", write_cost(saturated), "≤ 0.75 beside 7002e142"),
        ("a lone write's cost, to the other build", write_cost(lone), "≤ 0.75 beside 7002e142"),
        ("a read's cost, traced to untraced", cost("stubs", "stubs-untraced", turns=saturated), "≤ 1.3"),
        ("a lone read's cost, routed to any node", cost("stubs-routed", "stubs"), "≤ 0.6"),
        ("the same with grpc-go", cost("grpc-go-routed", "grpc-go-static"), "≤ 0.6"),
        ("a lone read's cost, static to default windows", cost(*windows), "about 0.8"),
        ("the same for the caller", cost(*windows, field="caller_us"), "about 0.8"),
    ):
        if found:
            print_row(name, f"{median(found):.2f}", f"{min(found):.2f} to {max(found):.2f}", goal)


def compare(
    systems: dict[str, System], sides: list[Side], generator: Path, options: argparse.Namespace
) -> None:
    def connect(name: str, caller: str, workers: int = WORKERS) -> Load:
        changes = {"Libraries": True} if options.libraries else {}
        return Load(systems[name], caller, generator, workers=workers, **changes)

    mixes = options.mixes.split(",")
    saturated = take_turns(connect, sides, mixes, options)
    print_capacity(connect, saturated, latency=not (options.no_latency or options.libraries))
    if ("ours", "stubs") in sides:
        sides = [*dict.fromkeys([*sides, *product(["ours"], ["stubs-routed", *GRPC_GO])])]
    lone = take_turns(partial(connect, workers=1), sides, [mix for mix in mixes if mix != "mixed"], options)
    print_lone(lone)
    print_goals(saturated, lone)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--other-python", default=sys.executable, help="the Python that it was built for")
    parser.add_argument("--other-callers", default="stubs", help="those of the callers that call it too")
    envoy = ",valkey-envoy" if shutil.which("envoy") else ""
    callers = f"client,stubs-untraced,stubs,stubs-routed,redis,valkey,valkey-wait{envoy},bare"
    parser.add_argument("--callers", default=callers)
    parser.add_argument("--nodes", type=int, default=SETTING.nodes, choices=range(2, 38), metavar="2..37")
    parser.add_argument("--mixes", default=",".join(MIXES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.6, help="of a turn")
    parser.add_argument("--no-latency", action="store_true")
    parser.add_argument("--libraries", action="store_true")
    parser.add_argument("--port", type=int, default=24_000, help="the first of 500")
    options = parser.parse_args()
    sides = sides_of(options.callers.split(","), options.other_callers.split(",") if options.other else [])
    if options.libraries:
        sides = [side for side in sides if side[1] not in ("valkey-wait", "valkey-envoy", "redis-routed")]
    names, setting = {name for name, _ in sides}, replace(SETTING, nodes=options.nodes)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        make_credentials(folder)
        generator = build_loader(folder, "./capacity")
        systems: dict[str, Ours | Valkey | Bare] = {}
        if "ours" in names:
            systems["ours"] = Ours(setting, folder, options.port)
        if "other" in names:
            other = systems["other"] = Ours(setting, folder, options.port + 150)
            other.program = (
                "env",
                f"PYTHONPATH={options.other.resolve()}",
                options.other_python,
                *Ours.program[1:],
            )
        if names & {"Valkey", "Envoy"}:
            systems["Valkey"] = Valkey(setting, folder, options.port + 300)
        if "Envoy" in names:
            systems["Envoy"] = Envoy(systems["Valkey"], options.port + 499)
        if "bare" in names:
            systems["bare"] = Bare(setting, folder, options.port + 450, generator)
        for system in systems.values():
            start(stack.enter_context(system), generator)
        compare(systems, sides, generator, options)


if __name__ == "__main__":
    main()
