"""The CPU time of a call on three full nodes with TLS, rights and metrics, beside Valkey Cluster.

    python -m benchmarks production                  that setting
    python -m benchmarks production --steps all      each step that leads to it from one bare node
    python -m benchmarks production --nodes 3,12     one step with these numbers of nodes

Both systems run at the same time and are called in turns; figures are medians of the rounds, in µs. What
servers use while idle is shown apart. `ratio` is Valkey's CPU time, of servers and client, divided by ours.

The systems do not promise the same. Valkey has one replica for each primary, but does not wait for it, and
its miss (GET, then SET) takes no lease.
"""

import argparse
import signal
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.harness.production import (
    CALLERS,
    Ours,
    Setting,
    System,
    Valkey,
    make_credentials,
    measure,
    measure_idle,
    medians,
)


def ladder() -> dict[str, Setting]:
    changes = {
        "benchmark": {},
        "2 kB": {"value_bytes": 2048},
        "zipf": {"zipf": True},
        "3 nodes": {"nodes": 3},
        "full": {"full": True},
        "tls": {"tls": True},
        "rules": {"rules": True},
        "metrics": {"metrics": True},
    }
    setting = Setting()
    return {name: (setting := replace(setting, **change)) for name, change in changes.items()}


def compare(ours: System, valkey: System, caller: str, rounds: int, seconds: float) -> dict:
    with ExitStack() as stack:
        turns = [(system, system.caller(caller, stack)) for system in (ours, valkey)]
        for system, turn in turns:
            if system.setting.full:  # The last caller's writes have evicted keys that this one reads.
                time.sleep(1.1)  # Valkey's LRU clock counts seconds.
                system.store(system.work.keys[::-1])
            warm_up_calls = 0
            while warm_up_calls < system.setting.nodes * (400 if caller == "tasks" else 20):
                warm_up_calls += turn(time.monotonic() + 0.1)[0]
        pairs = [[measure(system, turn, seconds) for system, turn in turns] for _ in range(rounds)]
    return {
        "ours": medians([mine for mine, _ in pairs]),
        "valkey": medians([theirs for _, theirs in pairs]),
        "ratio": round(median(theirs["total"] / mine["total"] for mine, theirs in pairs), 2),
    }


def run_step(name: str, setting: Setting, folder: Path, options: argparse.Namespace) -> None:
    rounds, seconds, idle_seconds = (5, 0.13, 2) if options.short else (9, 0.4, 5)
    with Ours(setting, folder, options.port) as ours, Valkey(setting, folder, options.port + 150) as valkey:
        ours.start(*options.flags.split())
        valkey.start()
        valkey.wait()
        ours.wait()
        systems = {"ours": ours, "valkey": valkey}
        results: dict = {
            "empty_mib": {key: round(each.resident_mib() / setting.nodes) for key, each in systems.items()}
        }
        for system in systems.values():
            system.fill()
            assert not setting.full or system.evictions(), "the cache is not full"
        measure_idle([ours, valkey], idle_seconds)
        results["idle_percent"] = {
            key: round(100 * each.idle_cores / setting.nodes, 2) for key, each in systems.items()
        }
        for caller in options.callers.split(","):
            row = compare(ours, valkey, caller, rounds, seconds)
            cells = [
                f"{row[key]['servers']:9.1f}{row[key]['client']:8.1f}{row[key]['missed']:7.0%}"
                for key in systems
            ]
            print(f"{name:<10}{caller:<7}{cells[0]}  |{cells[1]}  |{row['ratio']:6.2f}", flush=True)
            assert all(row[key]["missed"] <= 0.05 for key in systems), "misses are cheaper: not the same work"
        note = "for each node, idle: {ours} % of a core (Valkey {valkey})".format(**results["idle_percent"])
        note += "; empty: {ours} MiB ({valkey})".format(**results["empty_mib"])
        if setting.metrics:
            results["scrape_ms"] = round(ours.scrape_ms(), 1)
            note += f"; a scrape: {results['scrape_ms']} ms"
        print(f"{name:<10}{note}\n", flush=True)


def main() -> None:
    callers = "callers:\n" + "\n".join(f"  {name:<7}{meaning}" for name, meaning in CALLERS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=callers, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--steps", default="metrics", help="all, or some of: " + ",".join(ladder()))
    parser.add_argument("--callers", default=",".join(CALLERS))
    parser.add_argument("--nodes", help="numbers of nodes, at most 37")
    parser.add_argument("--flags", default="", help="more flags for our nodes")
    parser.add_argument("--port", type=int, default=23000, help="the first of 300 ports")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    steps = ladder()
    if options.nodes:
        setting = steps[options.steps]
        steps = {f"{count} nodes": replace(setting, nodes=int(count)) for count in options.nodes.split(",")}
    elif options.steps != "all":
        steps = {name: steps[name] for name in options.steps.split(",")}
    print(f"{callers}\n\n{'µs of CPU':<17}{'cacheservice':>24}  |{'Valkey':>24}  |")
    print(f"{'step':<10}{'caller':<7}" + "  servers  client missed  |" * 2 + " ratio")
    with tempfile.TemporaryDirectory() as folder:
        make_credentials(Path(folder))
        for name, setting in steps.items():
            run_step(name, setting, Path(folder), options)


if __name__ == "__main__":
    main()
