"""Memory and time of a read for other ways to keep small entries, beside the store's dicts.

    python -m benchmarks.store_layouts [ENTRIES]

The prototypes are in layouts.py, and are measured interpreted and compiled. That needs a C compiler, and
takes a minute. Values have 100 bytes. Keys are read a hundred at a time, each a new string, as in a node.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

from benchmarks import layouts
from benchmarks.store_memory import key_of
from cacheservice.server.process.memory import resident_bytes, settle_allocator
from cacheservice.store import Entry, pack

NAMES = ("Layout", "KeysInside", "Segments")
ROUNDS = 3_000
KEYS_A_READ = 100
HOT_KEYS = 1_000


def filled(kind: type[layouts.Layout], entries: int) -> tuple[layouts.Layout, float]:
    """Returns the layout with so many entries, and the resident bytes for each."""
    before = resident_bytes()
    layout = kind(1 << (entries * 3 // 2).bit_length())
    for number in range(entries):
        layout.add(key_of(number), pack(Entry(bytes(100), number, 0)))
    return layout, (resident_bytes() - before) / entries


def read_ns(candidates: list[layouts.Layout], among: int) -> Iterator[float]:
    """Yields for each the time of a read of one of the first keys. They take turns."""
    random = Random(1)
    taken: list[list[float]] = [[] for _ in candidates]
    for _ in range(ROUNDS):
        for layout, times in zip(candidates, taken, strict=True):
            keys = [key_of(random.randrange(among)) for _ in range(KEYS_A_READ)]
            began = perf_counter()
            found = layout.get_many(keys)
            times.append(perf_counter() - began)
            assert all(found)
    return (median(times) / KEYS_A_READ * 1e9 for times in taken)


def main() -> None:
    entries = int(sys.argv[1]) if sys.argv[1:] else 1_000_000
    settle_allocator()
    with TemporaryDirectory() as folder:
        shutil.copy(layouts.__file__, Path(folder, "compiled_layouts.py"))
        command = (sys.executable, "-m", "mypyc", "compiled_layouts.py")
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        sys.path.insert(0, folder)
        builds = {"interpreted": layouts, "compiled": import_module("compiled_layouts")}
    # All stay in memory, so that none fills the holes of another.
    made = {
        build: [filled(getattr(module, name), entries) for name in NAMES] for build, module in builds.items()
    }
    for build, rows in made.items():
        candidates = [layout for layout, _ in rows]
        hot, cold = (list(read_ns(candidates, among)) for among in (min(HOT_KEYS, entries), entries))
        for row, name in enumerate(NAMES):
            print(
                f"{build}, {name}: {rows[row][1]:.0f} bytes an entry ({rows[row][1] / rows[0][1]:.2f}); "
                f"a read among {HOT_KEYS:,} keys {hot[row]:.0f} ns ({hot[row] / hot[0]:.2f}), "
                f"among all {cold[row]:.0f} ns ({cold[row] / cold[0]:.2f})"
            )


if __name__ == "__main__":
    main()
