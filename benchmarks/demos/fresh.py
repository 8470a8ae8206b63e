"""How long a service in two regions serves old rows from a delayed PostgreSQL standby (`make demo-fresh`).

Four ways to cache run side by side, each on a table of its own. All rows are read all the time in both
regions, and each is updated once in the first region.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from matplotlib.figure import Figure

from benchmarks.demos.fresh_database import OLD, Database, create_tables, publish
from benchmarks.harness.steady_load import print_table, say
from cacheservice import Client, recently_changed
from cacheservice.testing import ProcessRegions
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.postgres import Postgres

ROWS = 60
TTL_SECONDS, SETTLE_SECONDS, LAG_SECONDS, LINK_SECONDS, READ_PAUSE_SECONDS = 15, 2, 1, 0.08, 0.02
REGIONS = {"eu": "eu, where rows are updated", "us": f"us, {LINK_SECONDS * 1_000:g} ms away"}
VARIANTS = {
    "expiring": "time to live alone",
    "deleting": "delete after commit",
    "settling": "follow, regions, settle_seconds",
    "asking": "the same, and recently_changed()",
}
"""By table, which is also the namespace."""
FOLLOWED = ["settling", "asking"]
COLOURS = ["#666666", "#d55e00", "#0072b2", "#009e73"]

Staleness = dict[str, list[float]]
"""By table, the seconds from each row's commit to the last response with its old value."""


class Service:
    """The application in one region."""

    def __init__(self, cache: Client, primary: Postgres, standby: Postgres) -> None:
        self._cache = cache
        self._primary = Database(primary)
        self._standby = Database(standby)

    async def read(self, keys: list[str]) -> dict[str, bytes]:
        return await self._cache.get_or_load_many(keys, self._load, ttl=TTL_SECONDS)

    async def update(self, key: str) -> float:
        """Returns the time of the commit."""
        await self._primary.update([key])
        committed = time.monotonic()
        if key.startswith("deleting:"):
            await self._cache.delete(key)
        return committed

    async def _load(self, keys: list[str]) -> dict[str, bytes]:
        changed = {key for key in keys if key.startswith("asking:") and recently_changed(key)}
        return await self._primary.read(changed) | await self._standby.read(set(keys) - changed)


async def update_all(service: Service) -> dict[str, float]:
    """Spreads the updates over one time to live, and returns the time of each key's commit."""
    commits = {}
    for row in range(ROWS):
        await asyncio.sleep(TTL_SECONDS / ROWS)
        for table in VARIANTS:
            commits[f"{table}:{row}"] = await service.update(f"{table}:{row}")
    return commits


async def observe(service: Service, updates: asyncio.Task[dict[str, float]]) -> Staleness:
    """Reads all rows until none is old."""
    keys = [f"{table}:{row}" for table in VARIANTS for row in range(ROWS)]
    last_old = dict.fromkeys(keys, 0.0)
    while old := [key for key, value in (await service.read(keys)).items() if value == OLD]:
        last_old |= dict.fromkeys(old, time.monotonic())
        await asyncio.sleep(READ_PAUSE_SECONDS)
    staleness: Staleness = defaultdict(list)
    for key, committed in (await updates).items():
        staleness[key.partition(":")[0]].append(max(0, last_old[key] - committed))
    return staleness


async def measure(stack: ExitStack) -> dict[str, Staleness]:
    say(f"starting PostgreSQL, a standby that lags by {LAG_SECONDS} s, two regions and a follower")
    primary = stack.enter_context(Postgres())
    create_tables(primary, dict.fromkeys(VARIANTS, ROWS))
    mapping = publish(primary, FOLLOWED, Path(stack.enter_context(TemporaryDirectory())))
    standby = stack.enter_context(primary.standby(LAG_SECONDS))
    namespaces = {table: {"regions": "invalidate", "settle_seconds": SETTLE_SECONDS} for table in FOLLOWED}
    regions = stack.enter_context(ProcessRegions(list(REGIONS), delay=LINK_SECONDS, namespaces=namespaces))
    stack.enter_context(
        FollowerProcess(primary.url, mapping, regions["eu"].addresses[0], "--repeat-after=0")
    ).wait_ready()
    await asyncio.sleep(2 * SETTLE_SECONDS)  # On new nodes, every load is provisional.
    say(f"updating and reading rows for {2 * TTL_SECONDS} s")
    async with (
        Client(regions["eu"].addresses, timeout=10) as eu,
        Client(regions["us"].addresses, timeout=10) as us,
        asyncio.timeout(4 * TTL_SECONDS),
        asyncio.TaskGroup() as tasks,
    ):
        services = {"eu": Service(eu, primary, standby), "us": Service(us, primary, standby)}
        updates = tasks.create_task(update_all(services["eu"]))
        observed = {name: tasks.create_task(observe(each, updates)) for name, each in services.items()}
    return {name: task.result() for name, task in observed.items()}


def draw(results: dict[str, Staleness], path: Path) -> None:
    figure = Figure(figsize=(10, 3.6), layout="constrained")
    panels = figure.subplots(1, len(results), sharex=True, sharey=True, squeeze=False)[0]
    for panel, (region, staleness) in zip(panels, results.items(), strict=True):
        for place, (table, colour) in enumerate(zip(VARIANTS, COLOURS, strict=True)):
            seconds = staleness[table]
            heights = [place + 0.5 * (row * 0.618 % 1 - 0.5) for row in range(ROWS)]
            panel.scatter(seconds, heights, s=12, color=colour, alpha=0.6, linewidths=0)
            panel.text(max(seconds) + 0.5, place, f"≤ {max(seconds):.2f} s", va="center", color=colour)
        panel.set(title=REGIONS[region], xlim=(-0.5, TTL_SECONDS + 6), ylim=(len(VARIANTS) - 0.5, -0.5))
        panel.set_yticks(range(len(VARIANTS)), VARIANTS.values())
        panel.spines[["top", "right"]].set_visible(False)
    figure.supxlabel(
        "seconds for which the old row was served after its commit (one dot per row)", fontsize=10
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--picture", type=Path, default=Path("build/fresh.png"), help="where to draw the plot"
    )
    options = parser.parse_args()
    try:
        with ExitStack() as stack:
            results = asyncio.run(measure(stack))
    except FileNotFoundError as error:
        sys.exit(str(error))
    print_table(
        {
            f"{region}, {name}": {
                VARIANTS[table]: f"{summary(each):.2f} s" for table, each in staleness.items()
            }
            for region, staleness in results.items()
            for name, summary in (("median", median), ("longest", max))
        }
    )
    draw(results, options.picture)
    print(f"\nOld rows were served for so long after their commit. The plot is in {options.picture}.")


if __name__ == "__main__":
    main()
