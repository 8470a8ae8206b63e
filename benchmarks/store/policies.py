"""Miss ratios of `adaptive` beside LRU, S3-FIFO and ARC, on logs that it was built with and on others.

    python -m benchmarks policies [FAMILY ...]    # five minutes on one core
    python -m benchmarks policies --reference     # computes policies.csv anew; needs the package libcachesim

It wants the recorded logs of policy_logs.py in $TRACES_DIR, and leaves out those that are not there. Ours is
the real store, with its segments; the others are the implementations of libCacheSim, each in one piece.
"""

import csv
from argparse import ArgumentParser
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from statistics import fmean, median
from tempfile import NamedTemporaryFile

from benchmarks.harness.workloads import traces_directory
from benchmarks.store.hit_ratio import WORSE_THAN_LRU, Check, Table, misses_in_objects
from benchmarks.store.policy_logs import HELD_OUT, LOGS, Log, capacities

REFERENCE = Path(__file__).with_suffix(".csv")
"""Log, capacity in entries, and the percent of misses of OTHERS, by libcachesim 0.3.5."""
OTHERS = ("LRU", "S3FIFO", "ARC")


@dataclass(frozen=True, slots=True)
class Pair:
    """A log and a capacity, with percents of misses."""

    log: Log
    entries: int
    adaptive: float
    lru: float
    s3fifo: float
    arc: float

    def __str__(self) -> str:
        return f"{self.log.name}, {self.entries:,}"

    @property
    def figures(self) -> tuple[float, ...]:
        return self.adaptive, self.lru, self.s3fifo, self.arc


def measure(logs: Iterable[Log]) -> Iterator[Pair]:
    rows = csv.reader(REFERENCE.read_text().splitlines()[1:])
    others = {(name, int(entries)): list(map(float, figures)) for name, entries, *figures in rows}
    for log in logs:
        keys = log.keys()
        for entries in capacities(keys):
            yield Pair(log, entries, misses_in_objects(keys, "adaptive", entries), *others[log.name, entries])


def checks(which: str, pairs: Sequence[Pair]) -> list[Check]:
    adaptive, _, _, arc = _means(pairs)
    usual = median(pair.adaptive - pair.arc for pair in pairs)
    worst = max(pairs, key=lambda pair: pair.adaptive - pair.lru)
    return [
        Check(
            f"{which}: below ARC in the mean of {len(pairs)}",
            adaptive < arc,
            f"{adaptive:.2f} and {arc:.2f} %, median difference {usual:+.2f}",
        ),
        Check(
            f"{which}: at most {WORSE_THAN_LRU} point worse than LRU",
            worst.adaptive - worst.lru <= WORSE_THAN_LRU,
            f"{worst.adaptive - worst.lru:+.2f} at {worst}",
        ),
    ]


def report(pairs: Sequence[Pair]) -> None:
    columns = ("adaptive", *OTHERS)
    Table("Percent of misses", columns, [(str(pair), pair.figures) for pair in pairs]).print()
    families = Table("Means by family", columns)
    for family in dict.fromkeys(pair.log.family for pair in pairs):
        some = [pair for pair in pairs if pair.log.family == family]
        families.rows.append((f"{family}, {len(some)} pairs", _means(some)))
    families.print()
    print()
    for which, is_held_out in (("built with", False), ("held out", True)):
        if some := [pair for pair in pairs if (pair.log.family in HELD_OUT) == is_held_out]:
            print(*checks(which, some), sep="\n")


def _means(pairs: Sequence[Pair]) -> list[float]:
    return [fmean(column) for column in zip(*(pair.figures for pair in pairs), strict=True)]


def reference_rows(log: Log) -> Iterator[str]:
    simulator = import_module("libcachesim")
    keys = log.keys()
    numbers: dict[str, int] = {}
    with NamedTemporaryFile("w", suffix=".txt") as file:
        file.writelines(f"{numbers.setdefault(key, len(numbers) + 1)}\n" for key in keys)
        file.flush()
        for entries in capacities(keys):
            figures = []
            for name in OTHERS:
                options = simulator.ReaderInitParam(ignore_obj_size=True)
                reader = simulator.TraceReader(file.name, simulator.TraceType.PLAIN_TXT_TRACE, options)
                missed, _ = getattr(simulator, name)(entries, hashpower=18).process_trace(reader)
                figures.append(f"{100 * missed:.2f}")
            yield ",".join((log.name, str(entries), *figures))


def main() -> None:
    parser = ArgumentParser(description="Miss ratios of adaptive beside LRU, S3-FIFO and ARC.")
    parser.add_argument("families", nargs="*", metavar="FAMILY", help="replay only the logs of these")
    parser.add_argument("--reference", action="store_true", help=f"write {REFERENCE.name}, from all logs")
    arguments = parser.parse_args()
    if arguments.reference:
        rows = [row for log in LOGS for row in reference_rows(log)]
        REFERENCE.write_text("\n".join((",".join(("log", "entries", *OTHERS)), *rows, "")))
        return
    wanted = [log for log in LOGS if log.family in (arguments.families or [log.family])]
    if missing := [log.file for log in wanted if not log.path.exists()]:
        print(f"Left out, as they are not in {traces_directory()}: {', '.join(missing)}")
    report(list(measure(log for log in wanted if log.path.exists())))


if __name__ == "__main__":
    main()
