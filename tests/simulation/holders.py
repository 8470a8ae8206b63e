"""Near caches that follow the rules naively, and writers whose acknowledgements they must not miss."""

import asyncio
from collections import Counter
from contextvars import Context
from itertools import count
from random import Random

from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import Delete, Get, GetOutcome, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.virtual_time import Process, now

TIMEOUT_MS = 1_000


class Rows:
    """The number of each key's latest change that has begun, and of the latest that was acknowledged."""

    def __init__(self, world, random, keys):
        self.keys = keys
        self.begun, self.acknowledged = Counter(), Counter()
        self.caches = []
        self.old_reads = []
        self.audits = 0
        self._world, self._random = world, random

    def audit(self):
        """Reads every copy that any near cache would serve now, even one that stands still."""
        for cache in self.caches:
            for key, number in cache.servable():
                self.audits += 1
                if number < self.acknowledged[key]:
                    self.old_reads.append(f"{now():.3f}: {key} is {number}, not {self.acknowledged[key]}")

    async def change(self, key, how="set", through=""):
        """Changes a key until that is acknowledged. Returns the seconds that this took."""
        self.begun[key] += 1
        number, began = self.begun[key], now()
        while True:
            open_nodes = [each for each in self._world.nodes.values() if each.is_open]
            host = self._world.nodes[through] if through else self._random.choice(open_nodes)
            attempt = host.spawn(self._attempt(host, key, how, number))
            await asyncio.wait([attempt])
            if not attempt.cancelled() and attempt.result():
                return now() - began
            await asyncio.sleep(TIMEOUT_MS / 1_000)

    async def _attempt(self, host, key, how, number):
        if how in ("set", "delete"):
            write = Set(key, b"%d" % number, tags=(key,)) if how == "set" else Delete(key)
            [result] = await host.serve(write, TIMEOUT_MS)
            if isinstance(result, CacheServiceError):
                return False
        else:
            try:
                await host.node.invalidations.invalidate(RangeKind[how.upper()], key, TIMEOUT_MS)
            except CacheServiceError:
                return False
        self.acknowledged[key] = number
        self.audit()
        return True

    async def keep_changing(self, key):
        for step in count():
            await asyncio.sleep(self._random.expovariate(4))
            await self.change(
                key, self._random.choice(("set", "delete", "tag", "prefix")) if step % 2 else "set"
            )


class _Wire:
    """Calls functions in order, and a little later, in the receiver's process."""

    def __init__(self, context: Context, random: Random):
        self._context, self._random = context, random
        self._arrives_at = 0.0
        self.is_cut = False

    def send(self, function, *arguments):
        self._arrives_at = max(self._arrives_at + 1e-6, now() + self._random.uniform(0.0002, 0.003))
        if not self.is_cut:
            asyncio.get_running_loop().call_at(self._arrives_at, function, *arguments, context=self._context)


class Stream:
    """Both ends of a Hold stream."""

    def __init__(self, cache, host):
        self.copies = {}
        self.lease_until = self.exact_until = 0.0
        self.host = host
        self.is_asking = False
        self._cache = cache
        self._up = _Wire(host.process.context.copy(), cache.random)
        self._down = _Wire(cache.process.context.copy(), cache.random)
        self._node = host.node.near_caches
        self.holder = self._node.open("", lambda recall: self._send_down(self._recalled, recall))

    def ask(self, keys):
        self.is_asking = True
        self._up.send(self._grant, keys, now())

    def lose(self):
        """The node sees the stream end. The client never does."""
        self._up.send(self._node.close, self.holder)
        self._up.is_cut = self._down.is_cut = True

    def release(self):
        self.copies.clear()
        self._up.send(self.holder.release)

    @property
    def is_lost(self):
        return self._up.is_cut or self._cache.world.nodes.get(self.host.node_id) is not self.host

    def _send_down(self, function, *arguments):
        if not self.is_lost:
            self._down.send(function, *arguments)

    def _grant(self, keys, sent_at):
        grant, copies = self._node.renew(self.holder), {}
        for key in keys:
            if copy := self._node.read(self.holder, grant, Get(key)):
                is_hit = copy.result.outcome is GetOutcome.HIT
                copies[key] = int(copy.result.value) if is_hit else self._cache.rows.begun[key], copy.is_exact
        self._send_down(self._granted, grant, copies, sent_at)

    def _granted(self, grant, copies, sent_at):
        if grant.recall is not None:
            self._recalled(grant.recall)
        self.copies |= copies
        self.lease_until = max(self.lease_until, sent_at + grant.lease_ms * 0.98 / 1_000)
        self.exact_until = max(self.exact_until, sent_at + grant.exact_lease_ms * 0.98 / 1_000)
        self.is_asking = False
        self._cache.rows.audit()

    def _recalled(self, recall):
        for key in list(self.copies) if recall.is_all else recall.keys:
            self.copies.pop(key, None)
        if recall.ends_leases:
            self.lease_until = self.exact_until = 0.0
        self._up.send(self._node.confirm, self.holder, recall.number)


class NearCache:
    """Asks every node for every key, and keeps a lost stream's copies for as long as its lease lasts."""

    def __init__(self, world, random, rows):
        self.world, self.random, self.rows = world, random, rows
        self.process = Process()
        self.streams = []
        rows.caches.append(self)

    def start(self):
        return asyncio.create_task(self._run(), context=self.process.context)

    def servable(self):
        for stream in self.streams:
            if now() < stream.exact_until:
                yield from ((key, number) for key, (number, is_exact) in stream.copies.items() if is_exact)

    def held(self):
        return {key for stream in self.streams if not stream.is_lost for key in stream.copies}

    async def stand_still(self, seconds):
        self.process.is_suspended = True
        try:
            await asyncio.sleep(seconds)
        finally:
            self.process.resume()

    def ask(self):
        self.streams = [each for each in self.streams if not each.is_lost or now() < each.exact_until]
        connected = {each.host for each in self.streams if not each.is_lost}
        self.streams += [Stream(self, each) for each in self.world.nodes.values() if each not in connected]
        for stream in self.streams:
            if not (stream.is_asking or stream.is_lost):
                stream.ask([key for key in self.rows.keys if key not in stream.copies])

    async def _run(self):
        while True:
            self.ask()
            await asyncio.sleep(self.random.uniform(0.02, 0.08))
