"""Looks for old values that near caches serve, while holders and nodes stall, are killed, and roll.

Each language's conformance adapter reads counters, which the runner sets, deletes and invalidates. A read is
old if it returns a value whose replacement had been acknowledged before the read was sent. The exit code is 1
if there is such a read; with --option, if one is over two seconds old; and with --no-waits, if there is none.
"""

import argparse
import asyncio
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from random import Random

from cacheservice import Client
from cacheservice.errors import CacheServiceError
from cacheservice.testing import ProcessCluster
from clients.conformance.adapter import CallError, started
from clients.conformance.languages import BUILDERS, MAVEN_BUILDERS

LANGUAGES = BUILDERS | MAVEN_BUILDERS
KEYS = [f"held:{number}" for number in range(400)]
CHANGING = 16
"""The first keys change all the time, and the others once in a while."""
WRITERS = 4
PAGE = 200
OPTION_SECONDS = 2


class Run:
    def __init__(self, options, cluster):
        self.options, self.cluster, self.random = options, cluster, Random(options.seed)
        self.replaced_at = {key: [] for key in KEYS}
        """For each value of a key, from 0 on, when its replacement was acknowledged."""
        self.reads, self.local, self.old, self.events = Counter(), Counter(), Counter(), Counter()
        self.oldest = 0.0
        self.holders = {}

    async def write(self, cache, keys):
        """Repeats each change until it is acknowledged, since the order of failed ones is open."""
        for key in keys:
            await self.change(cache.set, key, b"0", tags=[key], min_replicas=2)
        while True:
            await asyncio.sleep(0.05)
            key = self.random.choice(keys[: CHANGING // WRITERS] if self.random.random() < 0.5 else keys)
            value = b"%d" % (len(self.replaced_at[key]) + 1)
            write = partial(cache.set, value=value, tags=[key], min_replicas=2)
            change = self.random.choice((write, write, cache.delete, partial(invalidate, cache)))
            await self.change(change, key)
            self.replaced_at[key].append(time.monotonic())
            self.events["changes"] += 1
            if change is not write:
                await asyncio.sleep(0.02)
                await self.change(write, key)

    async def change(self, call, *arguments, **options):
        while True:
            try:
                return await call(*arguments, **options)
            except CacheServiceError:
                self.events["failed changes"] += 1
                await asyncio.sleep(0.05)

    async def read(self, language, command):
        """Starts the language's holder again whenever it is killed."""
        option = {"near_cache": {"prefixes": ["held:"], "max_bytes": 1 << 20}} if self.options.option else {}
        while not (self.has_read_enough(language) and self.events["rolls"]):
            with suppress(CallError, AssertionError):  # The adapter was killed.
                async with started(language, command) as holder:
                    await holder("open", targets=self.cluster.listen_addresses, timeout_ms=10_000, **option)
                    self.holders[language] = holder
                    reading = asyncio.create_task(self.read_with(holder))
                    await holder.process.wait()
                    reading.cancel()
                    await asyncio.gather(reading, return_exceptions=True)

    def has_read_enough(self, language):
        return self.reads[language] >= self.options.reads / len(self.options.languages)

    async def read_with(self, holder):
        counted = 0
        while True:
            for _ in range(20):
                async with asyncio.TaskGroup() as group:
                    # While the holder stands still, further reads pile up in its input.
                    calls = [group.create_task(self.ask(holder))]
                    while not (await asyncio.wait(calls, timeout=0.02))[0] and len(calls) < 20:
                        calls.append(group.create_task(self.ask(holder)))
                if self.has_read_enough(holder.language):
                    await asyncio.sleep(0.01)
            hits = (await holder("near_cache"))["hits"]
            self.local[holder.language] += hits - counted
            counted = hits

    async def ask(self, holder):
        first = self.random.randrange(CHANGING)
        keys = [KEYS[first]] if self.random.random() < 0.5 else self.random.sample(KEYS, PAGE)
        sent_at = time.monotonic()
        try:
            if len(keys) == 1:
                found = {keys[0]: await holder("get", key=keys[0])}
            else:
                found = await holder("get_many", keys=keys)
        except CallError:
            self.events["failed reads"] += 1
            return
        self.reads[holder.language] += len(keys)
        for key, value in found.items():
            replaced_at = self.replaced_at[key]
            if value is not None and value < len(replaced_at) and replaced_at[value] < sent_at:
                self.old[holder.language] += 1
                self.oldest = max(self.oldest, sent_at - replaced_at[value])

    async def disturb_holders(self):
        for turn in count(1):
            await asyncio.sleep(self.random.uniform(0.1, 0.5))
            running = [each.process for each in self.holders.values() if each.process.returncode is None]
            if not running:
                continue
            process = self.random.choice(running)
            with suppress(ProcessLookupError):
                # A new process also ends the suspension that frequent stalls earn.
                if turn % 20 == 0:
                    process.kill()
                    self.events["holders killed"] += 1
                    continue
                process.send_signal(signal.SIGSTOP)
                try:
                    await asyncio.sleep(self.random.choice((0.02, 0.05, 0.08, 0.1, 0.2)))
                finally:
                    process.send_signal(signal.SIGCONT)
                self.events["holders stalled"] += 1

    async def disturb_nodes(self):
        nodes = self.cluster.nodes
        for node in cycle(nodes):
            await asyncio.sleep(3)
            node.pause()
            try:
                await asyncio.sleep(self.random.choice((0.1, 0.5, 2)))
            finally:
                node.resume()
            self.events["nodes stalled"] += 1
            await asyncio.sleep(3)
            node.kill()
            self.events["nodes killed"] += 1
            for each in (node, *nodes):
                await asyncio.to_thread(each.restart)
                await asyncio.to_thread(self.cluster.wait_converged)
                await asyncio.sleep(2)
            self.events["rolls"] += 1
            print(f"{self.reads.total():,} reads so far", flush=True)


async def invalidate(cache, tag):
    if (await cache.invalidate_tag(tag)).unreachable:
        raise CacheServiceError("a node has not confirmed it")


async def check(options, cluster, commands):
    run = Run(options, cluster)
    async with Client(cluster.addresses, timeout=10, near_cache=False) as cache:
        others = [run.write(cache, KEYS[number::WRITERS]) for number in range(WRITERS)]
        tasks = [asyncio.create_task(each) for each in (*others, run.disturb_holders(), run.disturb_nodes())]
        reading = asyncio.gather(*(run.read(*each) for each in commands.items()))
        for done in (await asyncio.wait([reading, *tasks], return_when=asyncio.FIRST_COMPLETED))[0]:
            done.result()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return run


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--reads", type=int, default=10_000_000, help="in all; it also lasts until a roll ends"
    )
    parser.add_argument("--languages", nargs="+", choices=LANGUAGES, default=list(LANGUAGES))
    parser.add_argument("--seed", type=int, default=1)
    ways = parser.add_mutually_exclusive_group()
    ways.add_argument("--option", action="store_true", help="use the clients' option in place of the setting")
    ways.add_argument("--no-waits", action="store_true", help="turn the nodes' waits off")
    options = parser.parse_args()
    commands = {language: LANGUAGES[language]() for language in options.languages}
    module = "tests.faults.checks.node_without_waits" if options.no_waits else "cacheservice"
    with ProcessCluster(3, module=module, namespaces={"held": {"near_cache": not options.option}}) as cluster:
        run = asyncio.run(check(options, cluster, commands))
    print(", ".join(f"{number:,} {name}" for name, number in run.events.items()))
    for language, reads in run.reads.items():
        print(f"{language}: {reads:,} reads, {run.local[language]:,} from copies, {run.old[language]:,} old")
    print(f"the oldest was replaced {run.oldest * 1_000:.0f} ms before")
    has_fault = run.oldest > (OPTION_SECONDS if options.option else 0)
    sys.exit(int(has_fault != options.no_waits))


if __name__ == "__main__":
    main()
